// Package textfile decodes text files in the encodings that editors and shells produce.
package textfile

import (
	"bytes"
	"encoding/binary"
	"slices"
	"unicode/utf16"
)

// Decode converts a text that begins with a byte-order mark of UTF-16 to UTF-8, and keeps the mark.
// Other texts stay as they are. whole is false if the text has half a character.
func Decode(raw []byte) (text string, whole bool) {
	var order binary.ByteOrder
	switch {
	case bytes.HasPrefix(raw, []byte("\xfe\xff")):
		order = binary.BigEndian
	case bytes.HasPrefix(raw, []byte("\xff\xfe")):
		order = binary.LittleEndian
	default:
		return string(raw), true
	}
	units := make([]uint16, len(raw)/2)
	_, _ = binary.Decode(raw, order, units) // there is enough
	runes := utf16.Decode(units)
	return string(runes), len(raw)%2 == 0 && slices.Equal(utf16.Encode(runes), units)
}
