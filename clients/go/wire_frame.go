// This file implements the binary encoding of the relay protocol, as specified in docs/reference/protocol.md.
//
// It is not a package of its own, because importing one would tie the client to its module path. Programs use a
// checkout through a replace directive, and must keep compiling when that path changes.

package relay

import (
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"maps"
	"math"
	"math/bits"
	"slices"
	"unicode/utf8"
)

const (
	// streamPreface is what a client sends first on a stream transport.
	streamPreface = "\xd2RLY"
	// binarySubprotocol is the WebSocket subprotocol of the binary encoding.
	binarySubprotocol = "relay.v1.bin"

	headerSize  = 12
	criticalBit = 0x80
	maxFilters  = 8
)

var (
	// errMalformedFrame is wrapped by the errors for frames that violate the encoding.
	errMalformedFrame = errors.New("malformed frame")
	// errFrameTooLarge is wrapped by the error for a frame that exceeds the reader's limit.
	errFrameTooLarge = errors.New("frame too large")
	// errFrameName is the error for a frame whose name cannot be encoded.
	errFrameName = errors.New("a name must be at most 255 bytes of UTF-8")
)

func malformed(format string, args ...any) error {
	return fmt.Errorf("%w: %s", errMalformedFrame, fmt.Sprintf(format, args...))
}

// wireField is one field of a frame. Its type determines which of the values is used.
type wireField struct {
	ID   fieldID
	Uint uint64            // uint and outcome
	Text string            // text, bytes and filters
	Map  map[string]string // map
}

// wireFrame is one unit of the protocol.
type wireFrame struct {
	Kind   frameKind
	Codec  uint8
	Flags  uint16
	Seq    uint32
	Name   string
	Fields []wireField
	Body   []byte

	// Unsupported is set by decodeFrame if the frame has a critical flag or field that this package does not know.
	Unsupported bool
}

func (f *wireFrame) get(id fieldID) wireField {
	for _, field := range f.Fields {
		if field.ID == id {
			return field
		}
	}
	return wireField{}
}

// Has reports whether the frame has the field.
func (f *wireFrame) Has(id fieldID) bool { return f.get(id).ID == id }

// Uint returns the value of a uint or outcome field, or 0 if it is absent.
func (f *wireFrame) Uint(id fieldID) uint64 { return f.get(id).Uint }

// Text returns the value of a text, bytes or filters field, or "" if it is absent.
func (f *wireFrame) Text(id fieldID) string { return f.get(id).Text }

// Map returns the value of a map field, or nil if it is absent.
func (f *wireFrame) Map(id fieldID) map[string]string { return f.get(id).Map }

// Set adds a field, or replaces the one with the same ID.
func (f *wireFrame) Set(field wireField) {
	for i := range f.Fields {
		if f.Fields[i].ID == field.ID {
			f.Fields[i] = field
			return
		}
	}
	f.Fields = append(f.Fields, field)
}

// SetUint sets a uint or outcome field.
func (f *wireFrame) SetUint(id fieldID, value uint64) { f.Set(wireField{ID: id, Uint: value}) }

// SetText sets a text field.
func (f *wireFrame) SetText(id fieldID, value string) { f.Set(wireField{ID: id, Text: value}) }

// AppendHead appends everything that precedes the body. It fails if the name or a field cannot be encoded.
func (f *wireFrame) AppendHead(dst []byte) ([]byte, error) {
	if len(f.Name) > math.MaxUint8 || !utf8.ValidString(f.Name) {
		return nil, errFrameName
	}
	dst = append(dst, byte(f.Kind), f.Codec)
	dst = binary.BigEndian.AppendUint16(dst, f.Flags)
	dst = binary.BigEndian.AppendUint32(dst, f.Seq)
	dst = append(dst, byte(len(f.Name)), 0, 0, 0)
	sizeAt := len(dst) - 2
	dst = append(dst, f.Name...)
	fieldsAt := len(dst)
	for _, field := range f.Fields {
		dst = append(dst, byte(field.ID), 0, 0)
		valueAt := len(dst)
		var err error
		if dst, err = appendFieldValue(dst, field); err != nil {
			return nil, fmt.Errorf("%s: %w", fieldSchema[field.ID].name, err)
		}
		binary.BigEndian.PutUint16(dst[valueAt-2:], uint16(len(dst)-valueAt))
	}
	// This also catches every value that overflowed its own 16-bit length.
	if len(dst)-fieldsAt > math.MaxUint16 {
		return nil, errors.New("metadata, tags and other fields must be at most 65535 bytes in total")
	}
	binary.BigEndian.PutUint16(dst[sizeAt:], uint16(len(dst)-fieldsAt))
	return dst, nil
}

func appendFieldValue(dst []byte, field wireField) ([]byte, error) {
	switch fieldSchema[field.ID].typ {
	case typeUint, typeOutcome:
		for i := max(1, (bits.Len64(field.Uint)+7)/8) - 1; i >= 0; i-- {
			dst = append(dst, byte(field.Uint>>(8*i)))
		}
	case typeText:
		if !utf8.ValidString(field.Text) {
			return nil, errors.New("the value must be UTF-8")
		}
		dst = append(dst, field.Text...)
	case typeBytes, typeFilters:
		dst = append(dst, field.Text...)
	case typeMap:
		for _, key := range slices.Sorted(maps.Keys(field.Map)) {
			value := field.Map[key]
			if key == "" || len(key) > math.MaxUint8 || !utf8.ValidString(key) || !utf8.ValidString(value) {
				return nil, errors.New("keys must have 1 to 255 bytes, and keys and values must be UTF-8")
			}
			dst = append(append(dst, byte(len(key))), key...)
			dst = append(binary.BigEndian.AppendUint16(dst, uint16(len(value))), value...)
		}
	}
	return dst, nil
}

// Append appends the encoded frame, without the length prefix of stream transports.
func (f *wireFrame) Append(dst []byte) ([]byte, error) {
	dst, err := f.AppendHead(dst)
	if err != nil {
		return nil, err
	}
	return append(dst, f.Body...), nil
}

// AppendPrefixed appends the encoded frame with the length prefix of stream transports.
func (f *wireFrame) AppendPrefixed(dst []byte) ([]byte, error) {
	start := len(dst)
	dst, err := f.Append(append(dst, 0, 0, 0, 0))
	if err != nil {
		return nil, err
	}
	binary.BigEndian.PutUint32(dst[start:], uint32(len(dst)-start-4))
	return dst, nil
}

// readFrame reads one length-prefixed frame of at most limit bytes.
func readFrame(r io.Reader, limit int) (*wireFrame, error) {
	var prefix [4]byte
	if _, err := io.ReadFull(r, prefix[:]); err != nil {
		return nil, err
	}
	size := binary.BigEndian.Uint32(prefix[:])
	if int64(size) > int64(limit) {
		return nil, fmt.Errorf("%w: %d bytes, and the limit is %d", errFrameTooLarge, size, limit)
	}
	if size < headerSize {
		return nil, malformed("%d bytes are less than a header", size)
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(r, data); err != nil {
		return nil, err
	}
	return decodeFrame(data)
}

// decodeFrame decodes one frame. The frame's body refers to data.
func decodeFrame(data []byte) (*wireFrame, error) {
	if len(data) < headerSize {
		return nil, malformed("%d bytes are less than a header", len(data))
	}
	fieldsAt := headerSize + int(data[8])
	bodyAt := fieldsAt + int(binary.BigEndian.Uint16(data[10:]))
	if bodyAt > len(data) {
		return nil, malformed("the name and fields are longer than the frame")
	}
	f := &wireFrame{
		Kind:  frameKind(data[0]),
		Codec: data[1],
		Flags: binary.BigEndian.Uint16(data[2:]),
		Seq:   binary.BigEndian.Uint32(data[4:]),
		Name:  string(data[headerSize:fieldsAt]),
		Body:  data[bodyAt:],
	}
	if !utf8.ValidString(f.Name) {
		return nil, malformed("the name is not UTF-8")
	}
	f.Unsupported = f.Flags&criticalFlags != 0
	var seen [len(fieldSchema)]bool
	for rest := data[fieldsAt:bodyAt]; len(rest) > 0; {
		id, critical := fieldID(rest[0]&^criticalBit), rest[0]&criticalBit != 0
		value, after, ok := cutValue(rest[1:])
		if !ok {
			return nil, malformed("field %d is cut off", id)
		}
		if id == 0 || seen[id] {
			return nil, malformed("field %d is invalid or repeated", id)
		}
		seen[id], rest = true, after
		if fieldSchema[id].typ == typeUnknown {
			f.Unsupported = f.Unsupported || critical
			continue
		}
		field, ok := decodeFieldValue(id, value)
		if !ok {
			return nil, malformed("the field %s has an invalid value", fieldSchema[id].name)
		}
		f.Fields = append(f.Fields, field)
	}
	return f, nil
}

// cutValue splits off a value that is preceded by its 16-bit length.
func cutValue(data []byte) (value, rest []byte, ok bool) {
	if len(data) < 2 {
		return nil, nil, false
	}
	end := 2 + int(binary.BigEndian.Uint16(data))
	if end > len(data) {
		return nil, nil, false
	}
	return data[2:end], data[end:], true
}

func decodeFieldValue(id fieldID, value []byte) (field wireField, ok bool) {
	field.ID = id
	switch typ := fieldSchema[id].typ; typ {
	case typeUint, typeOutcome:
		for _, b := range value {
			field.Uint = field.Uint<<8 | uint64(b)
		}
		if typ == typeOutcome {
			return field, len(value) == 1 && field.Uint <= 1
		}
		return field, len(value) >= 1 && len(value) <= 8
	case typePresent:
		return field, len(value) == 0
	case typeMap:
		field.Map, ok = decodeMap(value)
		return field, ok
	case typeText:
		ok = utf8.Valid(value)
	case typeFilters:
		ok = len(value) <= maxFilters
	default:
		ok = true
	}
	field.Text = string(value)
	return field, ok
}

func decodeMap(data []byte) (map[string]string, bool) {
	result := map[string]string{}
	for len(data) > 0 {
		keyEnd := 1 + int(data[0])
		if keyEnd == 1 || keyEnd > len(data) {
			return nil, false
		}
		key := string(data[1:keyEnd])
		value, rest, ok := cutValue(data[keyEnd:])
		if _, repeated := result[key]; !ok || repeated || !utf8.ValidString(key) || !utf8.Valid(value) {
			return nil, false
		}
		result[key], data = string(value), rest
	}
	return result, true
}
