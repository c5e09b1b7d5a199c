package relay

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"sync/atomic"
	"time"

	"github.com/coder/websocket"
)

const ioBufferBytes = 32 << 10

// transport carries frames. One goroutine may read while another writes, and any may call close to interrupt them.
type transport interface {
	read() (*wireFrame, error)
	write(frames ...*wireFrame) error
	close()
}

// activity records when bytes last arrived, so that a large frame on a slow link does not look like silence.
type activity struct {
	start time.Time
	last  atomic.Int64 // nanoseconds since start
}

func (a *activity) silence() time.Duration { return time.Since(a.start) - time.Duration(a.last.Load()) }

type watchedConn struct {
	net.Conn
	activity *activity
}

func (c watchedConn) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if n > 0 {
		c.activity.last.Store(int64(time.Since(c.activity.start)))
	}
	return n, err
}

func openTransport(ctx context.Context, s server, o *options, a *activity) (transport, error) {
	network := "tcp"
	if s.scheme == "unix" {
		network = "unix"
	}
	raw, err := o.dial(ctx, network, s.address)
	if err != nil {
		return nil, err
	}
	var conn net.Conn = watchedConn{raw, a}
	if s.scheme == "tls" || s.scheme == "wss" {
		conn, err = startTLS(ctx, conn, s, o.tls)
	}
	var t transport
	switch {
	case err != nil:
	case s.websocket():
		t, err = openWebSocket(ctx, raw, conn, s, o)
	default:
		reader := bufio.NewReaderSize(conn, ioBufferBytes)
		t = &stream{raw: raw, conn: conn, reader: reader, limit: o.maxFrameBytes, buffer: []byte(streamPreface)}
	}
	if err != nil {
		raw.Close()
	}
	return t, err
}

func startTLS(ctx context.Context, conn net.Conn, s server, config *tls.Config) (net.Conn, error) {
	if config = config.Clone(); config == nil {
		config = &tls.Config{}
	}
	if config.ServerName == "" {
		config.ServerName, _, _ = net.SplitHostPort(s.address)
	}
	// A configuration that is shared with an HTTP client may offer HTTP/2, which neither transport speaks.
	config.NextProtos = nil
	secured := tls.Client(conn, config)
	return secured, secured.HandshakeContext(ctx)
}

// stream is the transport for TCP, TLS and Unix sockets.
type stream struct {
	raw    net.Conn // the connection below TLS, whose Close never blocks
	conn   net.Conn
	reader *bufio.Reader
	limit  int
	buffer []byte
}

func (s *stream) read() (*wireFrame, error) { return readFrame(s.reader, s.limit) }

func (s *stream) write(frames ...*wireFrame) (err error) {
	for i, f := range frames {
		if s.buffer, err = f.AppendPrefixed(s.buffer); err != nil {
			return err
		}
		if len(s.buffer) >= ioBufferBytes || i == len(frames)-1 {
			if _, err = s.conn.Write(s.buffer); err != nil {
				return err
			}
			s.buffer = s.buffer[:0]
		}
	}
	return nil
}

func (s *stream) close() { s.raw.Close() }

type webSocket struct {
	raw    net.Conn
	conn   *websocket.Conn
	buffer []byte
}

// unexpectedEOF hides io.EOF from the WebSocket library, which would take it for the end of the message that it is
// reading, and return that message truncated. A WebSocket that ends properly ends with a close frame instead.
type unexpectedEOF struct{ net.Conn }

func (c unexpectedEOF) Read(p []byte) (int, error) {
	n, err := c.Conn.Read(p)
	if errors.Is(err, io.EOF) {
		err = io.ErrUnexpectedEOF
	}
	return n, err
}

// openWebSocket performs the handshake on conn, which is already secured if the URL calls for it.
func openWebSocket(ctx context.Context, raw, conn net.Conn, s server, o *options) (transport, error) {
	reuse := func(context.Context, string, string) (net.Conn, error) { return unexpectedEOF{conn}, nil }
	client := &http.Client{
		Transport:     &http.Transport{DialContext: reuse, DialTLSContext: reuse},
		CheckRedirect: func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse },
	}
	ws, _, err := websocket.Dial(ctx, s.scheme+"://"+s.address+s.path, &websocket.DialOptions{
		HTTPClient: client, HTTPHeader: o.header, Subprotocols: []string{binarySubprotocol},
	})
	if err != nil {
		return nil, err
	}
	t := &webSocket{raw: raw, conn: ws}
	if ws.Subprotocol() != binarySubprotocol {
		t.close()
		return nil, fmt.Errorf("the server does not offer the subprotocol %s; check the URL's path", binarySubprotocol)
	}
	ws.SetReadLimit(int64(o.maxFrameBytes))
	return t, nil
}

func (w *webSocket) read() (*wireFrame, error) {
	_, data, err := w.conn.Read(context.Background())
	if errors.Is(err, websocket.ErrMessageTooBig) {
		return nil, fmt.Errorf("%w: %v", errFrameTooLarge, err)
	}
	if err != nil {
		return nil, err
	}
	return decodeFrame(data)
}

func (w *webSocket) write(frames ...*wireFrame) (err error) {
	for _, f := range frames {
		if w.buffer, err = f.Append(w.buffer[:0]); err != nil {
			return err
		}
		if err = w.conn.Write(context.Background(), websocket.MessageBinary, w.buffer); err != nil {
			return err
		}
	}
	return nil
}

func (w *webSocket) close() {
	w.raw.Close()
	w.conn.CloseNow()
}
