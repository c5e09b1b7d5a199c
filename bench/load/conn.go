package main

import (
	"fmt"
	"io"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

// eventKind classifies a message from the server, independently of the protocol.
type eventKind int

const (
	nothing   eventKind = iota // needs no handling, apart from sending any answer
	ready                      // the session is open
	ack                        // a subscription or registration is confirmed
	delivery                   // a publication or push; sets body
	request                    // a call to our procedure; sets body, and seq or replyTo
	response                   // a reply to our call; sets seq and body
	confirmed                  // a publication or push that asked for it is acknowledged
	failure                    // the server rejected something; body describes it
)

type event struct {
	kind    eventKind
	seq     uint32
	body    []byte // valid until the next event
	replyTo []byte // valid until the next event
	answer  []byte // bytes to send back at once, such as a pong or a handshake step
	joined  bool   // the answer can be batched with the other output of this read
}

// A dialect encodes a workload's requests and decodes events. Each encoding method appends to dst.
type dialect interface {
	open(dst []byte, user string) []byte // the first bytes on a new connection
	subscribe(dst []byte, channel string) []byte
	register(dst []byte, procedure string) []byte
	publish(dst []byte, channel string, body []byte) []byte
	push(dst []byte, user string, body []byte) []byte
	call(dst []byte, procedure string, seq uint32, body []byte) []byte
	reply(dst []byte, to *event, body []byte) []byte
	// parse reads one event from data, and returns the number of bytes consumed, or 0 if it needs more.
	parse(data []byte, ev *event) (int, error)
}

// A conn is a client connection. One goroutine reads from it, and any may write.
type conn struct {
	net     net.Conn
	speak   dialect
	inner   dialect      // speak, without the framing of a WebSocket
	socket  *net.TCPConn // beneath TLS; nil for a Unix socket
	gate    *gate        // if not nil, send waits for it
	user    string
	number  int
	buffer  []byte
	have    int // bytes of buffer that are filled
	at      int // bytes of them that are parsed
	out     []byte
	lock    sync.Mutex
	leaving atomic.Bool // we are closing the connection, so its end is not an error
}

const bufferBytes, bufferBytesMax = 2048, 64 * 1024

// confirmations counts the acknowledgements that all connections have received for publications and pushes.
var confirmations atomic.Int64

// dial connects to a tcp, tls, ws, wss or unix URL and logs in.
func (r *run) dial(address string, who login, number int) (*conn, error) {
	scheme, rest, found := strings.Cut(address, "://")
	if !found {
		return nil, fmt.Errorf("address %q has no scheme", address)
	}
	family, path, isWebSocket := "tcp", "", scheme == "ws" || scheme == "wss"
	if scheme == "unix" {
		family = "unix"
	} else if isWebSocket {
		rest, path, _ = strings.Cut(rest, "/")
	}
	dialer := net.Dialer{Timeout: 10 * time.Second}
	if r.source != "" { // each source address has only about 28,000 ports
		sources := strings.Split(r.source, ",")
		dialer.LocalAddr = &net.TCPAddr{IP: net.ParseIP(sources[number%len(sources)])}
	}
	raw, err := dialer.Dial(family, rest)
	if err != nil {
		return nil, err
	}
	options := r.options
	options.token, options.stream = who.token, !isWebSocket
	c := &conn{net: raw, inner: r.newDialect(options), user: who.user, number: number}
	c.speak = c.inner
	c.socket, _ = raw.(*net.TCPConn)
	raw.SetDeadline(time.Now().Add(20 * time.Second))
	if scheme == "tls" || scheme == "wss" {
		c.net, err = startTLS(raw, rest, r.roots)
	}
	if err == nil && isWebSocket {
		if inner, framed := c.inner.(messageDialect); framed {
			c.speak = &webSocket{messageDialect: inner, host: rest, path: "/" + path}
		} else {
			c.net, err = startByteStream(c.net, rest, "/"+path)
		}
	}
	if err == nil {
		err = c.send(c.speak.open(nil, who.user))
	}
	if err == nil {
		_, err = c.await(ready)
	}
	if err != nil {
		raw.Close()
		return nil, err
	}
	raw.SetDeadline(time.Time{})
	return c, nil
}

// send writes data immediately. It is safe for concurrent use.
func (c *conn) send(data []byte) error {
	if c.gate != nil && !c.leaving.Load() {
		c.gate.wait()
	}
	c.lock.Lock()
	_, err := c.net.Write(data)
	c.lock.Unlock()
	return err
}

// abort closes with a reset, so that a storm of connections leaves no ports in TIME_WAIT.
func (c *conn) abort() {
	if c.socket == nil {
		c.net.Close()
		return
	}
	c.socket.SetLinger(0)
	c.socket.Close()
}

// await reads until an event of the given kind arrives. It is only used before the workload begins.
func (c *conn) await(kind eventKind) (*event, error) {
	c.net.SetReadDeadline(time.Now().Add(20 * time.Second))
	defer c.net.SetReadDeadline(time.Time{})
	var ev event
	for {
		n, err := c.next(&ev)
		if err != nil {
			return nil, err
		}
		if n == 0 {
			if err := c.fill(); err != nil {
				return nil, err
			}
			continue
		}
		if ev.kind == kind {
			return &ev, nil
		}
		if ev.kind == failure {
			return nil, fmt.Errorf("refused: %s", ev.body)
		}
	}
}

// ask sends a request and waits for its acknowledgement.
func (c *conn) ask(data []byte) error {
	if err := c.send(data); err != nil {
		return err
	}
	_, err := c.await(ack)
	return err
}

func (c *conn) next(ev *event) (int, error) {
	*ev = event{}
	if c.at == c.have {
		return 0, nil
	}
	n, err := c.speak.parse(c.buffer[c.at:c.have], ev)
	c.at += n
	if ev.joined {
		c.out = append(c.out, ev.answer...)
	} else if err == nil && ev.answer != nil {
		err = c.send(ev.answer)
	}
	return n, err
}

// fill reads from the socket once. It moves unparsed data to the front, and grows a buffer that was full.
func (c *conn) fill() error {
	if c.buffer == nil {
		c.buffer = make([]byte, bufferBytes)
	}
	if c.at > 0 {
		c.have = copy(c.buffer, c.buffer[c.at:c.have])
		c.at = 0
	}
	if c.have == len(c.buffer) {
		c.buffer = append(c.buffer, make([]byte, len(c.buffer))...)
	}
	n, err := c.net.Read(c.buffer[c.have:])
	if n > 0 {
		full := c.have+n == len(c.buffer)
		c.have += n
		if full && len(c.buffer) < bufferBytesMax {
			c.buffer = append(c.buffer, make([]byte, len(c.buffer))...)
		}
		return nil
	}
	if err == nil {
		err = io.ErrUnexpectedEOF
	}
	return err
}

// run calls handle for each event until the connection ends. Once the events from one read are handled, it sends what
// handle appended to c.out, and calls after (which may be nil) with the number of events.
func (c *conn) run(handle func(*conn, *event), after func(*conn, int)) error {
	var ev event
	for {
		if err := c.digest(&ev, handle, after); err != nil {
			return err
		}
		if err := c.fill(); err != nil {
			return err
		}
	}
}

// digest handles the events from one read, as described for run.
func (c *conn) digest(ev *event, handle func(*conn, *event), after func(*conn, int)) error {
	count := 0
	for {
		n, err := c.next(ev)
		if err != nil {
			return err
		}
		if n == 0 {
			break
		}
		if ev.kind == failure {
			return fmt.Errorf("refused: %s", ev.body)
		}
		if ev.kind == confirmed {
			confirmations.Add(1)
		} else if ev.kind != nothing {
			count++
			handle(c, ev)
		}
	}
	if len(c.out) > 0 {
		if err := c.send(c.out); err != nil {
			return err
		}
		c.out = c.out[:0]
	}
	if after != nil && count > 0 {
		after(c, count)
	}
	return nil
}
