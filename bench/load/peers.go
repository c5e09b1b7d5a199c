package main

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"fmt"
	"math/rand"
	"strconv"
	"sync/atomic"
)

// nats is the NATS client protocol. A subscription is confirmed by the PONG for a PING that is sent after it.
type nats struct {
	options
	pongs int
	inbox string // the subject for replies
}

func (n *nats) open(dst []byte, user string) []byte {
	dst = append(dst, `CONNECT {"verbose":false,"pedantic":false,"echo":true,"lang":"go","version":"1"`...)
	if n.token != "" {
		dst = fmt.Appendf(dst, `,"jwt":%q`, n.token)
	}
	return append(dst, "}\r\nPING\r\n"...)
}

func (n *nats) mailbox(user string) string { return "user." + user }

// subscribeToReplies uses one subject for all replies, which is the cheapest arrangement for the server.
func (n *nats) subscribeToReplies(dst []byte) []byte {
	n.inbox = fmt.Sprintf("answers.%08x", rand.Uint32())
	return append(dst, "SUB "+n.inbox+" 8\r\nPING\r\n"...)
}

func (n *nats) subscribe(dst []byte, channel string) []byte {
	return fmt.Appendf(dst, "SUB %s 1\r\nPING\r\n", channel)
}

func (n *nats) register(dst []byte, procedure string) []byte {
	return fmt.Appendf(dst, "SUB %s 2\r\nPING\r\n", procedure)
}

func natsPub(dst []byte, subject, replyTo string, body []byte) []byte {
	dst = append(append(append(dst, "PUB "...), subject...), ' ')
	if replyTo != "" {
		dst = append(append(dst, replyTo...), ' ')
	}
	dst = append(strconv.AppendInt(dst, int64(len(body)), 10), "\r\n"...)
	return append(append(dst, body...), "\r\n"...)
}

func (n *nats) publish(dst []byte, channel string, body []byte) []byte {
	return natsPub(dst, channel, "", body)
}

func (n *nats) push(dst []byte, user string, body []byte) []byte {
	return natsPub(dst, n.mailbox(user), "", body)
}

func (n *nats) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	return natsPub(dst, procedure, n.inbox, body)
}

// store publishes to a subject that a JetStream stream stores, and asks for an acknowledgement.
func (n *nats) store(dst []byte, channel string, seq uint32, body []byte) []byte {
	return natsPub(dst, channel, n.inbox, body)
}

func (n *nats) reply(dst []byte, to *event, body []byte) []byte {
	return natsPub(dst, string(to.replyTo), "", body)
}

func (n *nats) parse(data []byte, ev *event) (int, error) {
	end := bytes.IndexByte(data, '\n')
	if end < 0 {
		return 0, nil
	}
	line := bytes.TrimSuffix(data[:end], []byte{'\r'})
	end++
	switch {
	case bytes.HasPrefix(line, []byte("MSG ")):
		last := bytes.LastIndexByte(line, ' ')
		size, err := strconv.Atoi(string(line[last+1:]))
		if err != nil {
			return 0, err
		}
		if len(data) < end+size+2 {
			return 0, nil
		}
		ev.body = data[end : end+size]
		ev.kind = delivery
		rest := line[4:last]
		rest = rest[bytes.IndexByte(rest, ' ')+1:] // the sid and the reply subject
		switch rest[0] {
		case '8':
			ev.kind = response
			if bytes.HasPrefix(ev.body, []byte(`{"error"`)) {
				ev.kind = failure
			}
		case '2':
			ev.kind, ev.replyTo = request, rest[bytes.IndexByte(rest, ' ')+1:]
		}
		return end + size + 2, nil
	case bytes.Equal(line, []byte("PONG")):
		ev.kind = ack
		if n.pongs == 0 {
			ev.kind = ready
		}
		n.pongs++
	case bytes.Equal(line, []byte("PING")):
		ev.answer = []byte("PONG\r\n")
	case bytes.HasPrefix(line, []byte("-ERR")):
		ev.kind, ev.body = failure, line
	}
	return end, nil
}

// MQTT 3.1.1, at QoS 0 or, with -ack, QoS 1. A token is sent as the password.
type mqtt struct {
	options
	published atomic.Uint32
}

func (m *mqtt) qos() byte {
	if m.ack {
		return 1
	}
	return 0
}

func (m *mqtt) mailbox(user string) string { return "user/" + user }

func mqttLength(dst []byte, length int) []byte {
	for length > 127 {
		dst = append(dst, byte(length)|0x80)
		length >>= 7
	}
	return append(dst, byte(length))
}

func mqttText(dst []byte, text string) []byte {
	return append(binary.BigEndian.AppendUint16(dst, uint16(len(text))), text...)
}

func (m *mqtt) open(dst []byte, user string) []byte {
	const cleanSession = 2
	flags, clientID := byte(cleanSession), ""
	if m.persistent {
		flags, clientID = 0, user
	}
	packet := mqttText([]byte{0, 4, 'M', 'Q', 'T', 'T', 4, flags, 0, 0}, clientID) // without keep-alive
	if m.token != "" {
		packet[7] |= 0xC0
		packet = mqttText(mqttText(packet, user), m.token)
	}
	return append(mqttLength(append(dst, 0x10), len(packet)), packet...)
}

func (m *mqtt) subscribe(dst []byte, channel string) []byte {
	dst = append(dst, 0x82)
	dst = mqttLength(dst, 2+2+len(channel)+1)
	return append(mqttText(append(dst, 0, 1), channel), m.qos())
}

func (m *mqtt) register(dst []byte, procedure string) []byte { return m.subscribe(dst, procedure) }

func (m *mqtt) publish(dst []byte, channel string, body []byte) []byte {
	dst = mqttLength(append(dst, 0x30|m.qos()<<1), 2+len(channel)+2*int(m.qos())+len(body))
	dst = mqttText(dst, channel)
	if m.ack {
		dst = binary.BigEndian.AppendUint16(dst, uint16(m.published.Add(1)%0xFFFF+1))
	}
	return append(dst, body...)
}

func (m *mqtt) push(dst []byte, user string, body []byte) []byte {
	return m.publish(dst, m.mailbox(user), body)
}

func (m *mqtt) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	panic("MQTT 3.1.1 has no calls")
}

func (m *mqtt) reply(dst []byte, to *event, body []byte) []byte { panic("MQTT 3.1.1 has no calls") }

func (m *mqtt) parse(data []byte, ev *event) (int, error) {
	length, shift, at := 0, 0, 1
	for {
		if at >= len(data) {
			return 0, nil
		}
		length |= int(data[at]&0x7F) << shift
		at++
		if data[at-1] < 0x80 {
			break
		}
		shift += 7
	}
	if len(data) < at+length {
		return 0, nil
	}
	switch data[0] >> 4 {
	case 2:
		ev.kind = ready
		if data[at+1] != 0 {
			ev.kind, ev.body = failure, []byte("CONNACK")
		}
	case 9:
		ev.kind = ack
		if data[at+2] != m.qos() {
			ev.kind, ev.body = failure, []byte("SUBACK")
		}
	case 4:
		ev.kind = confirmed
	case 3:
		ev.kind = delivery
		ev.body = data[at+2+int(binary.BigEndian.Uint16(data[at:])) : at+length]
		if data[0]>>1&3 != m.qos() {
			ev.kind, ev.body = failure, []byte("PUBLISH with the wrong QoS")
		} else if m.ack {
			ev.answer, ev.joined, ev.body = []byte{0x40, 2, ev.body[0], ev.body[1]}, true, ev.body[2:]
		}
	}
	return at + length, nil
}

// WAMP with JSON, over RawSocket or in the messages of a WebSocket. The body is a string.
type wamp struct {
	inMessages, opened, joined bool
	user, ticket               string
}

func (w *wamp) open(dst []byte, user string) []byte {
	w.user = user
	if w.inMessages {
		return w.hello(dst)
	}
	return append(dst, 0x7F, 0xF1, 0, 0)
}

func (w *wamp) hello(dst []byte) []byte {
	login := ""
	if w.ticket != "" {
		login = fmt.Sprintf(`,"authmethods":["ticket"],"authid":%q`, w.user)
	}
	return w.frame(dst, `[1,"realm1",{"roles":{"caller":{},"callee":{},"publisher":{},"subscriber":{}}%s}]`, login)
}

// hasMailbox reports whether the client subscribes to a topic for pushes. The sites that need a ticket allow none.
func (w *wamp) hasMailbox() bool { return w.user != "" && w.ticket == "" }

func (w *wamp) frame(dst []byte, format string, values ...any) []byte {
	if w.inMessages {
		return fmt.Appendf(dst, format, values...)
	}
	return framed(dst, func(d []byte) []byte { return fmt.Appendf(d, format, values...) })
}

func (w *wamp) subscribe(dst []byte, channel string) []byte {
	return w.frame(dst, `[32,1,{},"%s"]`, channel)
}

func (w *wamp) register(dst []byte, procedure string) []byte {
	return w.frame(dst, `[64,1,{},"%s"]`, procedure)
}

func (w *wamp) publish(dst []byte, channel string, body []byte) []byte {
	return w.frame(dst, `[16,1,{},"%s",["%s"]]`, channel, body)
}

// push publishes to a topic that only the user subscribes to, because WAMP has no direct messages.
func (w *wamp) push(dst []byte, user string, body []byte) []byte {
	return w.publish(dst, "bench.user."+user, body)
}

func (w *wamp) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	return w.frame(dst, `[48,%d,{},"%s",["%s"]]`, seq, procedure, body)
}

func (w *wamp) reply(dst []byte, to *event, body []byte) []byte {
	return w.frame(dst, `[70,%d,{},["%s"]]`, to.seq, body)
}

func (w *wamp) parse(data []byte, ev *event) (int, error) {
	if len(data) < 4 {
		return 0, nil
	}
	if !w.opened {
		w.opened = true
		ev.answer = w.hello(nil)
		return 4, nil
	}
	end := 4 + int(binary.BigEndian.Uint32(data)&0xFFFFFF)
	if len(data) < end {
		return 0, nil
	}
	return end, w.message(data[4:end], ev)
}

func (w *wamp) message(text []byte, ev *event) error {
	kind, next := number(text, 1)
	first, _ := number(text, next+1)
	ev.seq = uint32(first)
	if to := bytes.LastIndexByte(text, '"'); to > 0 {
		ev.body = text[bytes.LastIndexByte(text[:to], '"')+1 : to]
	}
	switch kind {
	case 2:
		ev.kind = ready
		if w.hasMailbox() {
			ev.kind, ev.answer = nothing, w.subscribe(nil, "bench.user."+w.user)
		}
	case 4:
		ev.answer = w.frame(nil, `[5,%q,{}]`, w.ticket)
	case 33, 65:
		ev.kind = ack
		if w.hasMailbox() && !w.joined {
			w.joined, ev.kind = true, ready
		}
	case 36:
		ev.kind = delivery
	case 68:
		ev.kind = request
	case 50:
		ev.kind = response
	case 3, 6, 8:
		ev.kind, ev.body = failure, text
	}
	return nil
}

func number(text []byte, at int) (value, next int) {
	for at < len(text) && text[at] >= '0' && text[at] <= '9' {
		value = value*10 + int(text[at]-'0')
		at++
	}
	return value, at
}

// socketIO is Socket.IO 5 over Engine.IO 4 on a WebSocket, with the events of bench/peers/socketio_server.js.
// A call is an event that asks for an acknowledgement, and needs -json.
type socketIO struct{}

func (s socketIO) event(dst []byte, name string, values ...string) []byte {
	text, _ := json.Marshal(append([]string{name}, values...))
	return append(append(dst, "42"...), text...)
}

func (s socketIO) open(dst []byte, user string) []byte {
	text, _ := json.Marshal(map[string]string{"user": user})
	return append(append(dst, "40"...), text...)
}

func (s socketIO) subscribe(dst []byte, channel string) []byte { return s.event(dst, "s", channel) }

func (s socketIO) register(dst []byte, procedure string) []byte { panic("not provided") }

func (s socketIO) publish(dst []byte, channel string, body []byte) []byte {
	return s.event(dst, "p", channel, string(body))
}

func (s socketIO) push(dst []byte, user string, body []byte) []byte {
	return s.event(dst, "p", "user."+user, string(body))
}

func (s socketIO) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	return fmt.Appendf(dst, `42%d["%s",%s]`, seq, procedure, body)
}

func (s socketIO) reply(dst []byte, to *event, body []byte) []byte { panic("not provided") }

func (s socketIO) parse(data []byte, ev *event) (int, error) { panic("only on a WebSocket") }

func (s socketIO) message(data []byte, ev *event) error {
	switch {
	case bytes.HasPrefix(data, []byte(`42["m","`)):
		ev.kind, ev.body = delivery, data[8:len(data)-2]
	case bytes.HasPrefix(data, []byte(`42["m",{`)):
		ev.kind, ev.body = delivery, data[7:len(data)-1]
	case bytes.HasPrefix(data, []byte("43")):
		ev.kind = response
		_, ev.body, _ = bytes.Cut(data[:len(data)-1], []byte("["))
	case bytes.HasPrefix(data, []byte(`42["k"`)):
		ev.kind = ack
	case bytes.HasPrefix(data, []byte("40")):
		ev.kind = ready
	case bytes.Equal(data, []byte("2")):
		ev.answer = []byte("3")
	case bytes.HasPrefix(data, []byte("44")):
		ev.kind, ev.body = failure, data
	}
	return nil
}

// Centrifuge in JSON on a WebSocket; a message may have several lines. Every publication is acknowledged.
type centrifuge struct {
	options
	id atomic.Uint32
}

// mailbox returns a user-limited channel, to which only that user may subscribe.
func (c *centrifuge) mailbox(user string) string { return "user#" + user }

func (c *centrifuge) command(dst []byte, format string, values ...any) []byte {
	dst = fmt.Appendf(dst, `{"id":%d,`, c.id.Add(1))
	return append(fmt.Appendf(dst, format, values...), '}')
}

func (c *centrifuge) open(dst []byte, user string) []byte {
	if c.token != "" {
		return c.command(dst, `"connect":{"token":%q}`, c.token)
	}
	return c.command(dst, `"connect":{}`)
}

func (c *centrifuge) subscribe(dst []byte, channel string) []byte {
	if c.presence {
		return c.command(dst, `"subscribe":{"channel":"%s","recoverable":true,"join_leave":true}`, channel)
	}
	return c.command(dst, `"subscribe":{"channel":"%s"}`, channel)
}

func (c *centrifuge) register(dst []byte, procedure string) []byte { panic("not provided") }

func (c *centrifuge) publish(dst []byte, channel string, body []byte) []byte {
	if c.json {
		return c.command(dst, `"publish":{"channel":"%s","data":%s}`, channel, body)
	}
	return c.command(dst, `"publish":{"channel":"%s","data":"%s"}`, channel, body)
}

func (c *centrifuge) push(dst []byte, user string, body []byte) []byte {
	return c.publish(dst, c.mailbox(user), body)
}

func (c *centrifuge) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	panic("not provided")
}

func (c *centrifuge) reply(dst []byte, to *event, body []byte) []byte { panic("not provided") }

func (c *centrifuge) parse(data []byte, ev *event) (int, error) { panic("only on a WebSocket") }

func (c *centrifuge) message(data []byte, ev *event) error {
	switch {
	case bytes.HasPrefix(data, []byte(`{"push":`)):
		// Only the timestamp at the start of the body is read, so there is no need to find its end.
		if _, body, found := bytes.Cut(data, []byte(`"data":`)); found {
			ev.kind, ev.body = delivery, bytes.TrimPrefix(body, []byte(`"`))
		}
	case bytes.Contains(data, []byte(`"publish":`)):
		ev.kind = confirmed
	case bytes.Equal(data, []byte("{}")):
		ev.answer = []byte("{}")
	case bytes.Contains(data, []byte(`"error":`)):
		ev.kind, ev.body = failure, data
	case bytes.Contains(data, []byte(`"connect":`)):
		ev.kind = ready
	case bytes.Contains(data, []byte(`"subscribe":`)):
		ev.kind = ack
		if c.presence && !bytes.Contains(data, []byte(`"recoverable":true`)) {
			return fmt.Errorf("the channel has no history: %s", data)
		}
	}
	return nil
}

// topics is the protocol of bench/peers/topics_server.py. The first byte of a WebSocket message is the command.
type topics struct{}

func (t topics) open(dst []byte, user string) []byte { return append(append(dst, 'U'), user...) }

func (t topics) subscribe(dst []byte, channel string) []byte {
	return append(append(dst, 'S'), channel...)
}

func (t topics) register(dst []byte, procedure string) []byte { panic("not provided") }

func (t topics) publish(dst []byte, channel string, body []byte) []byte {
	dst = append(append(dst, 'P', byte(len(channel))), channel...)
	return append(dst, body...)
}

func (t topics) push(dst []byte, user string, body []byte) []byte {
	return t.publish(dst, "user."+user, body)
}

func (t topics) call(dst []byte, procedure string, seq uint32, body []byte) []byte {
	panic("not provided")
}

func (t topics) reply(dst []byte, to *event, body []byte) []byte { panic("not provided") }

func (t topics) parse(data []byte, ev *event) (int, error) { panic("only on a WebSocket") }

func (t topics) message(data []byte, ev *event) error {
	ev.kind, ev.body = delivery, data
	if len(data) == 1 {
		ev.kind = ready
		if data[0] == 'K' {
			ev.kind = ack
		}
	}
	return nil
}
