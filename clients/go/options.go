package relay

import (
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"time"
)

// Option configures a [Client].
type Option func(*options)

// TokenSource returns a new token. If its error wraps [ErrUnauthenticated] or [ErrDenied], the client gives up on the
// connection or subscription that needs the token. After any other error, it tries again.
type TokenSource func(ctx context.Context) (string, error)

// DialFunc opens a network connection, like [net.Dialer.DialContext].
type DialFunc func(ctx context.Context, network, address string) (net.Conn, error)

type options struct {
	realm, user, device, password, token string

	tokenSource TokenSource
	tls         *tls.Config
	dial        DialFunc
	header      http.Header

	inOrder, ignoreAdvertised, retryConnect bool

	connectTimeout, requestTimeout, reconnectTimeout time.Duration
	minBackoff, maxBackoff, heartbeat                time.Duration

	sendBufferBytes, maxPending, maxCalls, maxFrameBytes int

	onConnect    func(Session)
	onDisconnect func(error)
	onError      func(error)
	onUnhandled  func(*Message)
}

func newOptions(opts []Option) (options, error) {
	o := options{
		dial:            new(net.Dialer).DialContext,
		connectTimeout:  10 * time.Second,
		requestTimeout:  30 * time.Second,
		minBackoff:      100 * time.Millisecond,
		maxBackoff:      5 * time.Second,
		sendBufferBytes: 8 << 20,
		maxPending:      10000,
		maxCalls:        1000,
		maxFrameBytes:   16 << 20,
		onError:         func(err error) { slog.Warn("relay client error", "error", err) },
	}
	for _, opt := range opts {
		opt(&o)
	}
	switch {
	case o.connectTimeout <= 0 || o.requestTimeout <= 0:
		return o, errors.New("relay: ConnectTimeout and RequestTimeout must be positive")
	case o.minBackoff <= 0 || o.maxBackoff < o.minBackoff:
		return o, errors.New("relay: Backoff needs a positive minimum, and a maximum that is at least as long")
	case min(o.sendBufferBytes, o.maxPending, o.maxCalls, o.maxFrameBytes) <= 0:
		return o, errors.New("relay: SendBufferBytes, MaxPending, MaxCalls and MaxFrameBytes must be positive")
	}
	return o, nil
}

// User sets the user name. Without [Password], it works only on a node that allows anonymous access.
func User(name string) Option { return func(o *options) { o.user = name } }

// Password sets the password of [User].
func Password(password string) Option { return func(o *options) { o.password = password } }

// Device names this client among the user's devices.
func Device(name string) Option { return func(o *options) { o.device = name } }

// Realm selects the realm (tenant).
func Realm(name string) Option { return func(o *options) { o.realm = name } }

// Token sets a fixed token. The client closes with [ErrExpired] when it expires.
func Token(token string) Option { return func(o *options) { o.token = token } }

// TokenFunc makes the client call source before it connects, and whenever its token is about to expire, has expired
// or is rejected.
func TokenFunc(source TokenSource) Option { return func(o *options) { o.tokenSource = source } }

// TLSConfig sets the configuration for tls:// and wss:// URLs. By default, the system's authorities are trusted.
func TLSConfig(config *tls.Config) Option { return func(o *options) { o.tls = config } }

// Dialer replaces the function that opens network connections.
func Dialer(dial DialFunc) Option { return func(o *options) { o.dial = dial } }

// Header adds HTTP headers to WebSocket handshakes.
func Header(header http.Header) Option { return func(o *options) { o.header = header.Clone() } }

// InOrder makes the client start with the first URL. By default it starts with a random one, to spread the load.
func InOrder() Option { return func(o *options) { o.inOrder = true } }

// IgnoreAdvertised restricts the client to the URLs given to [Connect]. By default it also uses those that the server
// advertises.
func IgnoreAdvertised() Option { return func(o *options) { o.ignoreAdvertised = true } }

// RetryConnect makes [Connect] keep trying until its context is done. By default it tries each URL once.
func RetryConnect() Option { return func(o *options) { o.retryConnect = true } }

// ConnectTimeout limits one connection attempt, including the handshake. The default is 10 seconds.
func ConnectTimeout(d time.Duration) Option { return func(o *options) { o.connectTimeout = d } }

// RequestTimeout limits the requests whose context has no deadline. The default is 30 seconds.
func RequestTimeout(d time.Duration) Option { return func(o *options) { o.requestTimeout = d } }

// ReconnectTimeout closes the client if it cannot reconnect within d. By default it never gives up.
func ReconnectTimeout(d time.Duration) Option { return func(o *options) { o.reconnectTimeout = d } }

// Backoff bounds the exponential backoff between rounds of connection attempts, which has random jitter. The
// defaults are 100 milliseconds and 5 seconds.
func Backoff(minimum, maximum time.Duration) Option {
	return func(o *options) { o.minBackoff, o.maxBackoff = minimum, maximum }
}

// Heartbeat requests a heartbeat interval. A connection that is silent for 2.5 intervals is considered broken. By
// default the server chooses.
func Heartbeat(interval time.Duration) Option { return func(o *options) { o.heartbeat = interval } }

// SendBufferBytes limits the messages that are waiting to be sent. Senders block while the buffer is full. The
// default is 8 MiB.
func SendBufferBytes(n int) Option { return func(o *options) { o.sendBufferBytes = n } }

// MaxPending limits the requests that are waiting for a response. Further ones block. The default is 10,000.
func MaxPending(n int) Option { return func(o *options) { o.maxPending = n } }

// MaxCalls limits the call handlers that run at once. Further calls fail with a temporary [ErrLimit]. The default is
// 1,000.
func MaxCalls(n int) Option { return func(o *options) { o.maxCalls = n } }

// MaxFrameBytes limits the size of a frame from the server. The default is 16 MiB.
func MaxFrameBytes(n int) Option { return func(o *options) { o.maxFrameBytes = n } }

// OnConnect sets a callback for each successful connection, including the first.
//
// The OnConnect, OnDisconnect and OnError callbacks run one at a time, in order, and may use the client.
func OnConnect(callback func(Session)) Option { return func(o *options) { o.onConnect = callback } }

// OnDisconnect sets a callback for a lost connection that the client will try to replace. To learn that the client
// has closed for good, use [Client.Done].
func OnDisconnect(callback func(error)) Option { return func(o *options) { o.onDisconnect = callback } }

// OnError sets a callback for errors that no caller is waiting for, such as a rejected [NoAck] message or
// [ErrSlowConsumer]. By default they are logged with [log/slog].
func OnError(callback func(error)) Option { return func(o *options) { o.onError = callback } }

// OnUnhandled sets a handler for the events and pushes that nothing else receives. These include the events of
// subscriptions that the server made, and pushes that arrive before [Client.HandlePush] is called.
func OnUnhandled(handler func(*Message)) Option { return func(o *options) { o.onUnhandled = handler } }
