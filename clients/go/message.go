package relay

import (
	"bytes"
	"encoding/json"
	"fmt"
	"maps"
	"time"
)

// Codec describes the format of a body. The values from 64 to 127 belong to applications.
type Codec uint8

// The codecs of the protocol.
const (
	CodecRaw Codec = iota
	CodecText
	CodecJSON
	CodecMsgpack
	CodecProtobuf
	CodecForm
	CodecCBOR
	CodecWAMP
)

// Payload is an encoded body. Send one to use a format that the client does not encode itself.
type Payload struct {
	Codec Codec
	Data  []byte
}

// Decode stores the body in the value that v points to.
//
// A *[]byte receives a copy of any body, and a *string receives a raw or text body unchanged. In all other cases the
// body is parsed as JSON.
func (p Payload) Decode(v any) error {
	plain := p.Codec == CodecRaw || p.Codec == CodecText
	if target, ok := v.(*[]byte); ok {
		*target = bytes.Clone(p.Data)
		return nil
	}
	if target, ok := v.(*string); ok && plain {
		*target = string(p.Data)
		return nil
	}
	if !plain && p.Codec != CodecJSON && p.Codec != CodecWAMP {
		return rejection(ErrBadBody, "cannot decode codec %d; pass Data to a library for that format", p.Codec)
	}
	if err := json.Unmarshal(p.Data, v); err != nil {
		return wrap(ErrBadBody, err)
	}
	return nil
}

// encode converts a value to a body. It copies bytes, because a frame may be resent after the caller has returned.
func encode(value any) (Payload, error) {
	switch v := value.(type) {
	case nil:
		return Payload{}, nil
	case []byte:
		return Payload{CodecRaw, bytes.Clone(v)}, nil
	case string:
		return Payload{CodecText, []byte(v)}, nil
	case Payload:
		return Payload{v.Codec, bytes.Clone(v.Data)}, nil
	}
	data, err := json.Marshal(value)
	if err != nil {
		return Payload{}, rejection(ErrBadBody, "cannot encode the value as JSON: %v", err)
	}
	return Payload{CodecJSON, data}, nil
}

// Position identifies a publication in a channel's history. The epoch changes if the history is lost.
type Position struct {
	Offset uint64 `json:"offset"`
	Epoch  string `json:"epoch"`
}

// Sender identifies the client that sent a message. The server sets it, so it can be trusted.
type Sender struct {
	User, Device, Session string
}

// Message is an event, push, call, reply or queue message.
//
// Subscriptions that receive the same event share its Data, Metadata and Tags, so do not modify them.
type Message struct {
	// Name is the channel of an event, or the name of a push or call.
	Name string
	Payload
	// Position is set for events of channels with history. Queue messages have only an Offset.
	Position
	From     Sender
	Metadata map[string]string
	Tags     map[string]string
	// Time is when the server accepted the message. It is set for stored messages, and otherwise may be zero.
	Time time.Time
	// Retained reports that this is a channel's last value, from [WithRetained] or a [LastValuesView].
	Retained bool
}

func newMessage(f *wireFrame) *Message {
	return &Message{
		Name:     f.Name,
		Payload:  Payload{Codec(f.Codec), f.Body},
		Position: positionOf(f),
		From:     Sender{f.Text(fieldFromUser), f.Text(fieldFromDevice), f.Text(fieldFromSession)},
		Metadata: f.Map(fieldMetadata),
		Tags:     f.Map(fieldTags),
		Time:     fromUnixMilli(int64(f.Uint(fieldAcceptedAt))),
		Retained: f.Kind == kindEvent && f.Flags&flagRetained != 0,
	}
}

func positionOf(f *wireFrame) Position {
	return Position{f.Uint(fieldOffset), f.Text(fieldEpoch)}
}

// MessageOption configures a publication, push, call or queue message.
type MessageOption func(*outgoing)

func textOption(id fieldID, value string) MessageOption {
	return func(o *outgoing) { o.frame.SetText(id, value) }
}

func uintOption(id fieldID, value uint64) MessageOption {
	return func(o *outgoing) { o.frame.SetUint(id, value) }
}

func mapOption(id fieldID, value map[string]string) MessageOption {
	return func(o *outgoing) { o.frame.Set(wireField{ID: id, Map: maps.Clone(value)}) }
}

// ToUser addresses a push to all sessions of a user, or a call to the newest one.
func ToUser(user string) MessageOption { return textOption(fieldUser, user) }

// ToDevice narrows [ToUser] to one of the user's devices.
func ToDevice(device string) MessageOption { return textOption(fieldDevice, device) }

// ToSession addresses a push or call to one session.
func ToSession(session string) MessageOption { return textOption(fieldSession, session) }

// ToAll addresses a push to every session in the realm.
func ToAll() MessageOption { return func(o *outgoing) { o.frame.Set(wireField{ID: fieldAll}) } }

// ToLabel restricts a push or call to the providers that registered with this label.
func ToLabel(label string) MessageOption { return textOption(fieldLabel, label) }

// Durable stores a push in the user's inbox until one of the user's sessions consumes it from [Inbox].
func Durable() MessageOption { return uintOption(fieldLevel, 1) }

// Named sets the name of a queue message, which is otherwise the name of the queue.
func Named(name string) MessageOption { return func(o *outgoing) { o.frame.Name = name } }

// Metadata attaches headers to a message.
func Metadata(metadata map[string]string) MessageOption {
	return mapOption(fieldMetadata, metadata)
}

// Tags attaches tags by which subscribers can select publications. See [MatchTags].
func Tags(tags map[string]string) MessageOption { return mapOption(fieldTags, tags) }

// IdempotencyKey makes it safe to repeat a queue message, or a publication to a channel with history. The server
// stores it only once.
func IdempotencyKey(key string) MessageOption { return textOption(fieldIdempotencyKey, key) }

// OrderingKey makes a queue deliver the messages with this key one at a time, and a sticky procedure send the calls
// with this key to the same provider.
func OrderingKey(key string) MessageOption { return textOption(fieldOrderingKey, key) }

// Conflate allows the server to drop this message for a slow receiver when a newer one has the same key.
func Conflate(key string) MessageOption {
	return func(o *outgoing) {
		o.frame.Flags |= flagLatest
		o.frame.SetText(fieldConflationKey, key)
	}
}

// TTL discards the message if it has not been delivered in time.
func TTL(ttl time.Duration) MessageOption { return uintOption(fieldTTLMS, millis(ttl)) }

// DeliverAt delays a queue message until the given time.
func DeliverAt(t time.Time) MessageOption { return uintOption(fieldDeliverAt, toUnixMilli(t)) }

// Priority sets the priority of a queue message: 0 is delivered first, 1 is the default, and 2 is last.
func Priority(priority uint8) MessageOption { return uintOption(fieldPriority, uint64(priority)) }

// Retain makes a publication the channel's last value (retained message). An empty body clears the value.
func Retain() MessageOption { return func(o *outgoing) { o.frame.Flags |= flagRetained } }

// NoEcho keeps a publication from being delivered to the client that publishes it.
func NoEcho() MessageOption { return func(o *outgoing) { o.frame.Flags |= flagNoEcho } }

// NoCount lets the server confirm a publication, or a push to a user, once it has handed the message on to the other
// nodes. That costs less than waiting for their counts. The [Receipt] reports those nodes as Unsure.
func NoCount() MessageOption { return func(o *outgoing) { o.frame.Flags |= flagNoCount } }

// NoAck makes Publish, Push and Enqueue return an empty [Receipt] as soon as the message is in the send buffer.
// A rejection is reported to the [OnError] callback. Use [Client.Flush] to wait until the server has the messages.
func NoAck() MessageOption { return func(o *outgoing) { o.noAck = true } }

// newOutgoing builds a frame that carries an application's value.
func newOutgoing(kind frameKind, name string, value any, opts []MessageOption) (*outgoing, error) {
	body, err := encode(value)
	if err != nil {
		return nil, err
	}
	o := &outgoing{frame: &wireFrame{Kind: kind, Name: name, Codec: uint8(body.Codec), Body: body.Data}}
	for _, opt := range opts {
		opt(o)
	}
	return o, nil
}

// jsonFrame builds a frame with one of the protocol's own bodies, whose types can always be encoded.
func jsonFrame(kind frameKind, name string, body any) *wireFrame {
	data, err := json.Marshal(body)
	if err != nil {
		panic(fmt.Sprintf("relay: cannot encode %T: %v", body, err))
	}
	return &wireFrame{Kind: kind, Name: name, Codec: uint8(CodecJSON), Body: data}
}

// readBody decodes one of the protocol's own bodies. An empty body counts as an empty object.
func readBody(f *wireFrame, body any) error {
	if len(f.Body) == 0 {
		return nil
	}
	if err := json.Unmarshal(f.Body, body); err != nil {
		return wrap(ErrProtocol, fmt.Errorf("the server sent an invalid body: %w", err))
	}
	return nil
}

// millis converts a duration to at least one millisecond, because 0 often means "no limit" on the wire.
func millis(d time.Duration) uint64 { return uint64(max(1, d.Milliseconds())) }

// fromMillis converts milliseconds from the wire, capping values that would overflow at about 35 years.
func fromMillis(ms uint64) time.Duration { return time.Duration(min(ms, 1<<40)) * time.Millisecond }

func toUnixMilli(t time.Time) uint64 { return uint64(max(0, t.UnixMilli())) }

func fromUnixMilli(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}
