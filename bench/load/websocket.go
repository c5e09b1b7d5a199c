package main

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"net"
)

// A messageDialect is a dialect that relies on WebSocket messages for its framing.
type messageDialect interface {
	open(dst []byte, user string) []byte
	subscribe(dst []byte, channel string) []byte
	register(dst []byte, procedure string) []byte
	publish(dst []byte, channel string, body []byte) []byte
	push(dst []byte, user string, body []byte) []byte
	call(dst []byte, procedure string, seq uint32, body []byte) []byte
	reply(dst []byte, to *event, body []byte) []byte
	message(data []byte, ev *event) error
	parse(data []byte, ev *event) (int, error)
}

// webSocket is a WebSocket client (RFC 6455). It sends masked frames, and expects unmasked, unfragmented ones.
type webSocket struct {
	messageDialect
	host, path  string
	opening     []byte // the inner dialect's first message, sent after the handshake
	upgraded    bool
	subprotocol string
	text        bool
	lines       int // bytes left in a multi-line message, in which each line is an event
}

// No server may depend on the value of the mask. A constant one is cheapest for the generator, and costs the server the
// same as any other.
var maskKey = [4]byte{0x37, 0xfa, 0x21, 0x3d}

func maskedFrame(dst []byte, opcode byte, payload []byte) []byte {
	dst = append(dst, 0x80|opcode)
	switch size := len(payload); {
	case size < 126:
		dst = append(dst, 0x80|byte(size))
	case size < 1<<16:
		dst = binary.BigEndian.AppendUint16(append(dst, 0x80|126), uint16(size))
	default:
		dst = binary.BigEndian.AppendUint64(append(dst, 0x80|127), uint64(size))
	}
	dst = append(dst, maskKey[:]...)
	at := len(dst)
	dst = append(dst, payload...)
	key := uint64(binary.LittleEndian.Uint32(maskKey[:]))
	key |= key << 32
	rest := dst[at:]
	for len(rest) >= 8 {
		binary.LittleEndian.PutUint64(rest, binary.LittleEndian.Uint64(rest)^key)
		rest = rest[8:]
	}
	for i := range rest {
		rest[i] ^= maskKey[i&3]
	}
	return dst
}

func (w *webSocket) wrap(dst []byte, build func([]byte) []byte) []byte {
	// The message is built after room for the longest header, and then moved up to the actual one.
	const room = 14
	at := len(dst)
	dst = build(append(dst, make([]byte, room)...))
	opcode := byte(2)
	if w.text {
		opcode = 1
	}
	return maskedFrame(dst[:at], opcode, dst[at+room:])
}

func (w *webSocket) open(dst []byte, user string) []byte {
	switch inner := w.messageDialect.(type) {
	case *relayJSON:
		w.subprotocol, w.text = "relay.v1.json", true
	case relayMessages:
		w.subprotocol = "relay.v1.bin"
		if inner.bare {
			w.subprotocol = ""
		}
	case socketIO, *centrifuge:
		w.text = true
	case *wamp:
		w.subprotocol, w.text, inner.inMessages = "wamp.2.json", true, true
	}
	w.opening = w.messageDialect.open(nil, user)
	return upgradeRequest(dst, w.host, w.path, w.subprotocol)
}

func upgradeRequest(dst []byte, host, path, subprotocol string) []byte {
	dst = fmt.Appendf(dst, "GET %s HTTP/1.1\r\nHost: %s\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n"+
		"Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n", path, host)
	if subprotocol != "" {
		dst = fmt.Appendf(dst, "Sec-WebSocket-Protocol: %s\r\n", subprotocol)
	}
	return append(dst, "\r\n"...)
}

func checkUpgrade(response []byte) error {
	if !bytes.HasPrefix(response, []byte("HTTP/1.1 101")) {
		return fmt.Errorf("the WebSocket was refused: %q", response)
	}
	return nil
}

// frameHeader returns the length of an unmasked frame's header and of its payload, or zeros if data is too short.
func frameHeader(data []byte) (length, size int) {
	switch {
	case len(data) < 2:
	case data[1] < 126:
		return 2, int(data[1])
	case data[1] == 126 && len(data) >= 4:
		return 4, int(binary.BigEndian.Uint16(data[2:]))
	case len(data) >= 10:
		return 10, int(binary.BigEndian.Uint64(data[2:]))
	}
	return 0, 0
}

func (w *webSocket) leave(dst []byte) []byte {
	if inner, able := w.messageDialect.(leaver); able && inner.leave(nil) != nil {
		return w.wrap(dst, inner.leave)
	}
	return nil
}

func (w *webSocket) subscribe(dst []byte, channel string) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.subscribe(d, channel) })
}

func (w *webSocket) register(dst []byte, procedure string) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.register(d, procedure) })
}

func (w *webSocket) publish(dst []byte, channel string, body []byte) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.publish(d, channel, body) })
}

func (w *webSocket) store(dst []byte, channel string, seq uint32, body []byte) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.(storer).store(d, channel, seq, body) })
}

func (w *webSocket) push(dst []byte, user string, body []byte) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.push(d, user, body) })
}

func (w *webSocket) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.call(d, procedure, seq, body) })
}

func (w *webSocket) reply(dst []byte, to *event, body []byte) []byte {
	return w.wrap(dst, func(d []byte) []byte { return w.messageDialect.reply(d, to, body) })
}

func (w *webSocket) parse(data []byte, ev *event) (int, error) {
	if !w.upgraded {
		return w.handshake(data, ev)
	}
	if w.lines > 0 {
		return w.line(data, 0, w.lines, ev)
	}
	at, size := frameHeader(data)
	end := at + size
	if at == 0 || len(data) < end {
		return 0, nil
	}
	payload := data[at:end]
	switch opcode := data[0] & 0x0F; opcode {
	case 1, 2:
		if _, lines := w.messageDialect.(*centrifuge); lines {
			return w.line(data, at, size, ev)
		}
		err := w.message(payload, ev)
		if ev.answer != nil {
			kind := byte(2)
			if w.text {
				kind = 1
			}
			ev.answer = maskedFrame(nil, kind, ev.answer)
		}
		return end, err
	case 8:
		return end, fmt.Errorf("the server closed the WebSocket: %q", payload)
	case 9:
		ev.answer = maskedFrame(nil, 10, payload)
	}
	return end, nil
}

// line reads one line of a complete message, whose remaining size bytes start at data[at].
func (w *webSocket) line(data []byte, at, size int, ev *event) (int, error) {
	line := data[at : at+size]
	used := size
	if end := bytes.IndexByte(line, '\n'); end >= 0 {
		line, used = line[:end], end+1
	}
	w.lines = size - used
	err := w.message(line, ev)
	if ev.answer != nil {
		ev.answer = maskedFrame(nil, 1, ev.answer)
	}
	return at + used, err
}

func (w *webSocket) handshake(data []byte, ev *event) (int, error) {
	end := bytes.Index(data, []byte("\r\n\r\n"))
	if end < 0 {
		return 0, nil
	}
	if err := checkUpgrade(data[:end]); err != nil {
		return 0, err
	}
	w.upgraded = true
	if len(w.opening) == 0 {
		ev.kind = ready
	} else {
		kind := byte(2)
		if w.text {
			kind = 1
		}
		ev.answer = maskedFrame(nil, kind, w.opening)
	}
	return end + 4, nil
}

// A byteStream is a WebSocket whose message boundaries mean nothing, as NATS uses it. Like the NATS clients, it sends
// everything from one write as one message.
type byteStream struct {
	net.Conn
	header []byte // the part of a frame's header that has arrived
	left   int    // payload bytes of the current frame that have not arrived
	out    []byte
}

func startByteStream(socket net.Conn, host, path string) (net.Conn, error) {
	if _, err := socket.Write(upgradeRequest(nil, host, path, "")); err != nil {
		return nil, err
	}
	// The response is read byte by byte, because the first frame may follow it at once.
	var response []byte
	for !bytes.HasSuffix(response, []byte("\r\n\r\n")) {
		response = append(response, 0)
		if _, err := io.ReadFull(socket, response[len(response)-1:]); err != nil {
			return nil, err
		}
	}
	return &byteStream{Conn: socket}, checkUpgrade(response)
}

func (s *byteStream) Write(data []byte) (int, error) {
	s.out = maskedFrame(s.out[:0], 2, data)
	if _, err := s.Conn.Write(s.out); err != nil {
		return 0, err
	}
	return len(data), nil
}

// Read removes the frame headers in place.
func (s *byteStream) Read(into []byte) (kept int, err error) {
	for kept == 0 && err == nil {
		var n int
		n, err = s.Conn.Read(into)
		for at := 0; at < n; {
			if s.left > 0 {
				moved := copy(into[kept:], into[at:min(n, at+s.left)])
				kept, at, s.left = kept+moved, at+moved, s.left-moved
				continue
			}
			s.header = append(s.header, into[at])
			at++
			if length, size := frameHeader(s.header); length > 0 {
				if opcode := s.header[0] & 0x0F; opcode >= 8 {
					return kept, fmt.Errorf("the server sent the WebSocket control frame %d", opcode)
				}
				s.header, s.left = s.header[:0], size
			}
		}
	}
	return kept, err
}
