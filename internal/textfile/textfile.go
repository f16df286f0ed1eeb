// Package textfile decodes text files in the encodings that editors and shells produce.
package textfile

import (
	"bytes"
	"encoding/binary"
	"slices"
	"unicode/utf16"
)

// Decode converts text that starts with a UTF-16 byte-order mark to UTF-8, keeping the mark. Any
// other text is returned unchanged. whole is false if the text contains an incomplete character.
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
	_, _ = binary.Decode(raw, order, units) // cannot fail: raw is long enough
	runes := utf16.Decode(units)
	return string(runes), len(raw)%2 == 0 && slices.Equal(utf16.Encode(runes), units)
}
