package relay

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"io"
	"os"
	"reflect"
	"testing"
)

type hexBytes []byte

func (h *hexBytes) UnmarshalText(text []byte) (err error) {
	*h, err = hex.DecodeString(string(text))
	return err
}

type vectorMessage struct {
	Kind   frameKind
	Codec  uint8
	Flags  uint16
	Seq    uint32
	Name   string
	Body   hexBytes
	Fields map[string]json.RawMessage
}

type vector struct {
	Name, Error    string
	Binary, Stream *hexBytes
	Message        vectorMessage
	Messages       []vectorMessage
	Refused        bool
	DecodeOnly     bool `json:"decode_only"`
	Limit          int  `json:"frame_bytes_max"`
}

var vectorErrors = map[string]error{"protocol": errMalformedFrame, "too_large": errFrameTooLarge}

// loadVectors returns the vectors for the binary encoding. The others are for JSON, which this client does not speak.
func loadVectors(t testing.TB) (frames, streams []vector) {
	data, err := os.ReadFile("../../docs/protocol-vectors.json")
	if err != nil {
		t.Fatal(err)
	}
	var file struct {
		Limit   int `json:"frame_bytes_max"`
		Vectors []vector
	}
	if err := json.Unmarshal(data, &file); err != nil {
		t.Fatal(err)
	}
	for _, v := range file.Vectors {
		if v.Limit == 0 {
			v.Limit = file.Limit
		}
		if v.Binary != nil {
			frames = append(frames, v)
		}
		if v.Stream != nil {
			streams = append(streams, v)
		}
	}
	if len(frames) == 0 || len(streams) == 0 {
		t.Fatal("the file has no binary vectors")
	}
	return frames, streams
}

// asInVectors returns a field's value in the notation of the vectors file.
func asInVectors(field wireField) any {
	switch fieldSchema[field.ID].typ {
	case typeUint:
		return field.Uint
	case typeOutcome:
		return []string{"not_done", "unknown"}[field.Uint]
	case typePresent:
		return true
	case typeBytes:
		return hex.EncodeToString([]byte(field.Text))
	case typeMap:
		return field.Map
	case typeFilters:
		filters := []int{}
		for _, filter := range []byte(field.Text) {
			filters = append(filters, int(filter))
		}
		return filters
	}
	return field.Text
}

func checkFrame(t *testing.T, got *wireFrame, want vectorMessage) {
	t.Helper()
	if got.Kind != want.Kind || got.Codec != want.Codec || got.Flags != want.Flags || got.Seq != want.Seq ||
		got.Name != want.Name || !bytes.Equal(got.Body, want.Body) || len(got.Fields) != len(want.Fields) {
		t.Fatalf("decoded %+v, want %+v", got, want)
	}
	for _, field := range got.Fields {
		name, value := fieldSchema[field.ID].name, asInVectors(field)
		expected := reflect.New(reflect.TypeOf(value))
		if err := json.Unmarshal(want.Fields[name], expected.Interface()); err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if !reflect.DeepEqual(value, expected.Elem().Interface()) {
			t.Errorf("%s is %v, want %s", name, value, want.Fields[name])
		}
	}
}

func TestFrameVectors(t *testing.T) {
	frames, _ := loadVectors(t)
	for _, v := range frames {
		t.Run(v.Name, func(t *testing.T) {
			f, err := decodeFrame(*v.Binary)
			if !errors.Is(err, vectorErrors[v.Error]) {
				t.Fatalf("got the error %v, want %q", err, v.Error)
			}
			if err != nil {
				return
			}
			checkFrame(t, f, v.Message)
			if f.Unsupported != v.Refused {
				t.Errorf("Unsupported is %v", f.Unsupported)
			}
			if encoded, err := f.Append(nil); err != nil || (!v.DecodeOnly && !bytes.Equal(encoded, *v.Binary)) {
				t.Errorf("encoded as %x, %v", encoded, err)
			}
		})
	}
}

func TestStreamVectors(t *testing.T) {
	_, streams := loadVectors(t)
	for _, v := range streams {
		t.Run(v.Name, func(t *testing.T) {
			r := bytes.NewReader(*v.Stream)
			var encoded []byte
			for _, want := range v.Messages {
				f, err := readFrame(r, v.Limit)
				if err != nil {
					t.Fatal(err)
				}
				checkFrame(t, f, want)
				if encoded, err = f.AppendPrefixed(encoded); err != nil || !bytes.HasPrefix(*v.Stream, encoded) {
					t.Fatalf("encoded as %x, %v", encoded, err)
				}
			}
			_, err := readFrame(r, v.Limit)
			if err == io.EOF || err == io.ErrUnexpectedEOF {
				err = nil
			}
			if !errors.Is(err, vectorErrors[v.Error]) {
				t.Errorf("got the error %v, want %q", err, v.Error)
			}
		})
	}
}

// FuzzDecode checks that decodeFrame never panics, and that whatever it accepts survives a round trip.
func FuzzDecode(f *testing.F) {
	frames, _ := loadVectors(f)
	for _, v := range frames {
		f.Add([]byte(*v.Binary))
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		first, err := decodeFrame(data)
		if err != nil || first.Unsupported {
			return
		}
		encoded, err := first.Append(nil)
		if err != nil {
			t.Fatal(err)
		}
		if second, err := decodeFrame(encoded); err != nil || !reflect.DeepEqual(first, second) {
			t.Fatalf("%+v became %+v, %v", first, second, err)
		}
	})
}
