package otelredlock

import (
	"strings"

	"go.opentelemetry.io/otel/attribute"
)

// Keys, prefixes and socket paths may be binary, but exporters reject invalid UTF-8. A single such string fails a
// whole scrape or batch, including the service's other telemetry, so every string passes through this file.

// validText replaces each run of invalid UTF-8 in text with U+FFFD.
func validText(text string) string { return strings.ToValidUTF8(text, "\uFFFD") }

// validAttributes returns a copy of attributes in which all names and strings are valid UTF-8.
func validAttributes(attributes []attribute.KeyValue) []attribute.KeyValue {
	valid := make([]attribute.KeyValue, len(attributes))
	for i, kv := range attributes {
		valid[i] = attribute.KeyValue{Key: attribute.Key(validText(string(kv.Key))), Value: validValue(kv.Value)}
	}
	return valid
}

func validValue(value attribute.Value) attribute.Value {
	switch value.Type() {
	case attribute.STRING:
		return attribute.StringValue(validText(value.AsString()))
	case attribute.STRINGSLICE:
		texts := value.AsStringSlice()
		for i, text := range texts {
			texts[i] = validText(text)
		}
		return attribute.StringSliceValue(texts)
	case attribute.SLICE:
		elements := value.AsSlice()
		for i, element := range elements {
			elements[i] = validValue(element)
		}
		return attribute.SliceValue(elements...)
	case attribute.MAP:
		return attribute.MapValue(validAttributes(value.AsMap())...)
	}
	return value
}
