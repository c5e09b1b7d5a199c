package relay

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	// closeTimeout is how long Close waits for the server to read the goodbye and hang up.
	closeTimeout = 2 * time.Second
	// maxCallbacks limits the OnConnect, OnDisconnect and OnError calls that are waiting to run. Errors may use only a
	// part of that, so that a flood of them cannot hide a reconnect.
	maxCallbacks      = 2000
	maxErrorCallbacks = 1000
)

// Client is a connection to a relay server that survives network failures. It is safe for concurrent use.
type Client struct {
	// One goroutine (run) connects and reads, and each connection has a writer and a watchdog. They share the state
	// below through mu, and never run application code or do I/O while they hold it. Methods whose names end in
	// "Locked", and the callbacks of requests and interests, need mu to be held.

	opts      options
	instance  string // lets a node recognize the hellos that this client has abandoned
	pool      *serverPool
	ctx       context.Context // cancelled when the client closes, with the reason as its cause
	cancel    context.CancelCauseFunc
	stopped   chan struct{} // closed when the connection's goroutines have exited
	callbacks *mailbox[func()]
	backfills chan struct{} // a semaphore for the history requests that fill gaps
	warned    sync.Map      // the kinds of warning that have been logged

	mu          sync.Mutex
	changed     chan struct{} // closed to wake the goroutines in waitLocked
	conn        *connection   // nil while disconnected
	session     session
	sender      sender
	credentials credentials
	outbox      outbox
	requests    map[uint32]*outgoing
	lastSeq     uint32

	interests     map[interestKey]*interest
	subscriptions routes[*Subscription]
	pushRoutes    routes[*Subscription]
	unhandled     *Subscription
	providers     routes[CallHandler]
	callRoutes    routes[CallHandler]
	consumers     map[string]*Consumer
	views         map[uint64]*LastValuesView // by the number that the server knows them by
	lastView      uint64
	calls         map[uint32]*Request // the server's calls that have not been answered
	runningCalls  int
	runningJobs   []*job // in the order in which they began, including those of stopped consumers
	releasesJobs  bool   // whether closing gives those back without counting them
	workers       int    // the goroutines that run application handlers
}

// Session describes the client's session on the server.
type Session struct {
	ID, Realm, User, Device string
	// Node and URL identify the server.
	Node, URL string
	// Resumed reports whether the latest connection continued the session. If not, the session is new.
	Resumed bool
}

// Connect connects to one of the servers in urls, a comma-separated list of tcp://HOST:PORT, tls://HOST:PORT,
// ws://HOST:PORT/PATH, wss://HOST:PORT/PATH and unix:PATH.
//
// It fails with [ErrUnavailable] if no server can be reached, and with [ErrUnauthenticated] or [ErrExpired] if the
// credentials are rejected. After it has succeeded, ctx has no effect, and the client must be closed.
func Connect(ctx context.Context, urls string, opts ...Option) (*Client, error) {
	o, err := newOptions(opts)
	if err != nil {
		return nil, err
	}
	pool, err := newServerPool(urls, o.inOrder)
	if err != nil {
		return nil, err
	}
	c := &Client{
		opts:        o,
		instance:    fmt.Sprintf("%x", rand.Uint64()),
		pool:        pool,
		stopped:     make(chan struct{}),
		callbacks:   newMailbox[func()](maxCallbacks, maxErrorCallbacks),
		backfills:   make(chan struct{}, maxBackfills),
		credentials: credentials{token: o.token, refreshDue: make(chan struct{}, 1)},
		requests:    map[uint32]*outgoing{},
		interests:   map[interestKey]*interest{},
		consumers:   map[string]*Consumer{},
		views:       map[uint64]*LastValuesView{},
		calls:       map[uint32]*Request{},
	}
	c.ctx, c.cancel = context.WithCancelCause(context.Background())
	conn, err := c.connect(ctx, 0, !o.retryConnect)
	if err != nil {
		c.cancel(err)
		return nil, err
	}
	if o.onUnhandled != nil {
		c.mu.Lock()
		c.unhandled = c.listenLocked("unhandled messages", o.onUnhandled)
		c.mu.Unlock()
	}
	if o.tokenSource != nil {
		go c.refreshTokens()
	}
	go c.runCallbacks()
	go c.run(conn)
	return c, nil
}

// Session returns the current session, or the most recent one while the client is disconnected.
func (c *Client) Session() Session {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.session.Session
}

// Connected reports whether the client has a connection at the moment.
func (c *Client) Connected() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.conn != nil && c.ctx.Err() == nil
}

// Done returns a channel that is closed when the client has closed for good.
func (c *Client) Done() <-chan struct{} { return c.ctx.Done() }

// Err returns nil until Done is closed, and then the reason. That is [ErrClosed] after Close or Drain.
func (c *Client) Err() error { return context.Cause(c.ctx) }

// Close ends the session and closes the connection. Pending requests fail, unsent messages are discarded, and the
// contexts of running handlers are cancelled. It does not wait for those handlers, so they may call it. Queue
// messages that no handler has seen are returned, and do not count as failed deliveries.
func (c *Client) Close() {
	c.shutDown(ErrClosed)
	<-c.stopped
}

// CloseAndRelease is like [Client.Close], but the messages whose handlers are running do not count as failed deliveries
// either. Call it for a planned stop. Do not defer it, because one of those messages may have caused a panic.
func (c *Client) CloseAndRelease() {
	c.mu.Lock()
	c.releasesJobs = true
	c.mu.Unlock()
	c.Close()
}

// Drain closes the client gracefully. It stops all subscriptions, views, registrations and consumers, waits until
// their handlers have processed what was already received, and flushes. The client is closed even if Drain fails.
//
// A handler must not wait for Drain, because Drain waits for the handler.
func (c *Client) Drain(ctx context.Context) error {
	defer c.Close()
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	c.mu.Lock()
	c.stopListenersLocked(ErrClosed)
	c.callRoutes = routes[CallHandler]{}
	err := c.waitLocked(ctx, func() bool {
		// This is repeated, because a subscription that was still getting its token can be added at any time.
		for _, i := range c.interests {
			i.leaveLocked()
		}
		for _, v := range c.views {
			v.Close()
		}
		return len(c.interests) == 0 && c.workers == 0 && len(c.requests) == 0
	})
	c.mu.Unlock()
	if err != nil {
		return interrupted(err, true)
	}
	return c.Flush(ctx)
}

// shutDown closes the client for good, unless it is already closed.
func (c *Client) shutDown(reason error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return
	}
	if reason != ErrClosed {
		c.report(fmt.Errorf("the client has closed: %w", reason))
	}
	if c.conn != nil {
		c.conn.closing = c.closingFramesLocked()
		if c.releasesJobs {
			c.conn.closing = append(c.conn.closing, c.releaseFramesLocked()...)
		}
	}
	c.cancel(reason)
	for _, i := range c.interests {
		i.endLocked(reason)
	}
	c.stopListenersLocked(reason)
	for _, o := range c.requests {
		c.finishLocked(o, nil, interrupted(reason, o.sent))
	}
	c.outbox = outbox{}
	c.callbacks.close(reason)
}

// withTimeout applies the default timeout to a context that has no deadline.
func (c *Client) withTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.opts.requestTimeout)
}

// waitLocked releases the lock until ready returns true. It fails if ctx is done or the client is closed.
func (c *Client) waitLocked(ctx context.Context, ready func() bool) error {
	for {
		switch {
		case c.ctx.Err() != nil:
			return c.Err()
		case ctx.Err() != nil:
			return ctx.Err()
		case ready():
			return nil
		}
		if c.changed == nil {
			c.changed = make(chan struct{})
		}
		changed := c.changed
		c.mu.Unlock()
		select {
		case <-changed:
		case <-ctx.Done():
		case <-c.ctx.Done():
		}
		c.mu.Lock()
	}
}

// broadcastLocked makes the goroutines in waitLocked check their conditions again.
func (c *Client) broadcastLocked() {
	if c.changed != nil {
		close(c.changed)
		c.changed = nil
	}
}

// workLocked runs application code in a goroutine that Drain waits for.
func (c *Client) workLocked(work func()) {
	c.workers++
	go func() {
		defer func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.workers--
			c.broadcastLocked()
		}()
		work()
	}()
}

func (c *Client) runCallbacks() {
	for {
		callback, err := c.callbacks.take(context.Background(), 0)
		if err != nil {
			return
		}
		callback()
	}
}

// report passes an error that no caller is waiting for to the OnError callback. It works with or without the lock.
func (c *Client) report(err error) {
	if c.opts.onError != nil && c.ctx.Err() == nil {
		c.callbacks.offer(func() { c.opts.onError(err) }, 1)
	}
}

// dispatchLocked handles a session frame from the server.
func (c *Client) dispatchLocked(f *wireFrame) {
	if f.Unsupported {
		c.rejectLocked(f)
		return
	}
	switch f.Kind {
	case kindEvent:
		c.eventLocked(f)
	case kindJoined, kindLeft, kindUpdated, kindOccupied, kindVacated:
		c.presenceLocked(f)
	case kindReply, kindError:
		c.responseLocked(f)
	case kindPull:
		c.callLocked(f)
	case kindCancel:
		if request := c.calls[f.Seq]; request != nil {
			request.cancel()
			request.finishLocked(errorFrame(f.Seq, &Error{Code: ErrCancelled, Message: "the caller cancelled"}))
		}
	case kindPush:
		c.pushLocked(f)
	case kindUnsubscribe, kindUnregister, kindUnconsume:
		if i := c.interests[interestKey{f.Kind, f.Name}]; i != nil {
			i.revokeLocked(errorFromFrame(f))
		}
	case kindBind:
		c.bindNoticeLocked(f)
	case kindRefresh:
		c.confirmLocked(f)
		c.refreshLocked(f)
	default:
		c.rejectLocked(f)
	}
}

// confirmLocked sends an empty reply, if the server's frame asks for one.
func (c *Client) confirmLocked(f *wireFrame) {
	if f.Seq != 0 {
		c.sendInternalLocked(&wireFrame{Kind: kindReply, Seq: f.Seq}, nil)
	}
}

// rejectLocked handles a frame that uses a part of the protocol that this client does not know.
func (c *Client) rejectLocked(f *wireFrame) {
	err := rejection(ErrUnsupported, "the Go client does not support this frame of kind %d; upgrade it", f.Kind)
	if f.Kind == kindReply || f.Kind == kindError {
		if o := c.requests[f.Seq]; o != nil {
			err.NotDone = false
			c.finishLocked(o, nil, err)
		}
	} else if f.Seq != 0 {
		c.sendInternalLocked(errorFrame(f.Seq, err), nil)
	}
}

// isRefusal reports whether a TokenSource has refused for good.
func isRefusal(err error) bool {
	return errors.Is(err, ErrUnauthenticated) || errors.Is(err, ErrDenied)
}
