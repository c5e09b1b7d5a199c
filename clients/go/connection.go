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
	// stableAfter is how long a connection must last to reset the backoff.
	stableAfter  = 5 * time.Second
	maxRedirects = 4
	maxPongs     = 64
)

// The close reasons that the client sends or treats specially.
const (
	reasonNormal          = 1
	reasonExpired         = 4
	reasonProtocol        = 7
	reasonTooLarge        = 9
	reasonUnauthorized    = 11
	reasonRevoked         = 13
	reasonVersionMismatch = 16
)

var reasonCodes = map[int]Code{
	reasonExpired: ErrExpired, reasonRevoked: ErrExpired, reasonUnauthorized: ErrUnauthenticated,
	reasonProtocol: ErrProtocol, reasonTooLarge: ErrTooLarge, reasonVersionMismatch: ErrUnsupported,
}

type goodbye struct {
	Reason           int     `json:"reason"`
	Name             string  `json:"name,omitempty"`
	Reconnect        bool    `json:"reconnect,omitempty"`
	ReconnectTo      string  `json:"reconnect_to,omitempty"`
	ReconnectAfterMS uint64  `json:"reconnect_after_ms,omitempty"`
	Text             string  `json:"text,omitempty"`
	Received         *uint64 `json:"received,omitempty"`
}

// failure describes the end of a connection or of an attempt to connect.
type failure struct {
	err      error
	final    bool          // whether the client must not reconnect
	retry    bool          // whether to try the same server again, with a new token
	renew    bool          // whether to try the same server again after the delay, with a later token
	redirect string        // the URL that the server wants the client to try next
	delay    time.Duration // how long the server wants the client to wait
}

// connection is one transport after a successful handshake.
type connection struct {
	transport
	activity  *activity
	heartbeat time.Duration
	wake      chan struct{}   // wakes the writer
	ctx       context.Context // cancelled when the connection has been lost
	cancel    context.CancelFunc

	// The fields below are guarded by Client.mu.
	control  []*wireFrame // frames that bypass the outbox
	lastPing uint32
	probe    uint32       // the seq of an unanswered ping that asks for an acknowledgement, or 0
	probed   uint64       // the number of frames that had been sent before that ping
	goodbye  *goodbye     // set to make the writer send a goodbye and exit
	closing  []*wireFrame // frames to send before that goodbye
}

// run serves connections until the client closes.
func (c *Client) run(conn *connection) {
	defer close(c.stopped)
	for rounds := 0; ; rounds++ {
		began := time.Now()
		lost := c.serve(conn)
		if lost.final || c.ctx.Err() != nil {
			c.shutDown(lost.err)
			return
		}
		if c.opts.onDisconnect != nil {
			c.callbacks.offer(func() { c.opts.onDisconnect(lost.err) }, 0)
		}
		if time.Since(began) >= stableAfter {
			rounds = 0
		}
		var err error
		if conn, err = c.reconnect(lost, rounds); err != nil {
			c.shutDown(err)
			return
		}
	}
}

// reconnect replaces a lost connection. It tries the same server first, because that one has the session.
func (c *Client) reconnect(lost failure, rounds int) (*connection, error) {
	ctx := c.ctx
	if c.opts.reconnectTimeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, c.opts.reconnectTimeout)
		defer cancel()
	}
	c.follow(lost.redirect)
	sleep(ctx, lost.delay+c.backoff(rounds))
	return c.connect(ctx, rounds, false)
}

func (c *Client) backoff(rounds int) time.Duration {
	limit := c.opts.minBackoff
	for ; rounds > 0 && limit < c.opts.maxBackoff; rounds-- {
		limit *= 2
	}
	return rand.N(min(limit, c.opts.maxBackoff))
}

// follow selects the URL that a server suggested for the next attempt, and reports whether it is acceptable.
func (c *Client) follow(url string) bool {
	if c.opts.ignoreAdvertised {
		return false
	}
	index := c.pool.learn(url)
	if index >= 0 {
		c.pool.index = index
	}
	return index >= 0
}

// connect tries the servers in turn until one accepts the client, backing off after each round.
func (c *Client) connect(ctx context.Context, rounds int, oneRound bool) (*connection, error) {
	var errs []error // the failures of the most recent round
	renewUntil := time.Now().Add(c.opts.connectTimeout)
	for ctx.Err() == nil {
		errs = nil
		for tried, extra := 0, 0; tried < len(c.pool.servers) && ctx.Err() == nil; {
			server := c.pool.current()
			conn, failed := c.attempt(ctx, server)
			if conn != nil {
				return conn, nil
			}
			if failed.final || (failed.renew && oneRound && time.Now().After(renewUntil)) {
				return nil, failed.err
			}
			if failed.renew {
				sleep(ctx, max(failed.delay, retryDelay))
				continue
			}
			errs = append(errs, fmt.Errorf("%s: %w", server, failed.err))
			if extra < maxRedirects && (failed.retry || c.follow(failed.redirect)) {
				extra++
			} else {
				c.pool.advance()
				tried++
			}
			if !oneRound {
				sleep(ctx, failed.delay)
			}
		}
		if oneRound {
			break
		}
		rounds++
		sleep(ctx, c.backoff(rounds))
	}
	err := wrap(ErrUnavailable, fmt.Errorf("cannot connect: %w", errors.Join(append(errs, ctx.Err())...)))
	err.Temporary, err.NotDone = true, true
	return nil, err
}

// attempt opens a transport and performs the handshake.
func (c *Client) attempt(ctx context.Context, server server) (*connection, failure) {
	if err := c.ensureToken(ctx); err != nil {
		return nil, failure{err: err, final: isRefusal(err)}
	}
	caller := ctx
	ctx, cancel := context.WithTimeout(ctx, c.opts.connectTimeout)
	defer cancel()
	conn := &connection{activity: &activity{start: time.Now()}, wake: make(chan struct{}, 1)}
	conn.ctx, conn.cancel = context.WithCancel(context.Background())
	var err error
	if conn.transport, err = openTransport(ctx, server, &c.opts, conn.activity); err != nil {
		return nil, failure{err: err}
	}
	stop := context.AfterFunc(ctx, conn.close)
	c.mu.Lock()
	hello, isFirst := c.helloLocked(), c.session.generation == 0
	c.mu.Unlock()
	err = conn.write(hello)
	var response *wireFrame
	if stop() && err == nil {
		givesUp := func() bool { return c.ctx.Err() != nil || (isFirst && caller.Err() != nil) }
		response, err = conn.awaitWelcome(ctx, givesUp)
	}
	if response == nil && ctx.Err() != nil {
		err = fmt.Errorf("no response to the handshake: %w", ctx.Err())
	}
	failed := failure{err: err}
	if err == nil {
		c.mu.Lock()
		if response.Kind == kindGoodbye {
			failed = c.goodbyeLocked(response)
		} else if c.ctx.Err() == nil { // Otherwise, serve only says goodbye.
			failed.err = c.welcomeLocked(conn, server, response)
		}
		c.mu.Unlock()
	}
	if failed.err != nil {
		conn.close()
		return nil, failed
	}
	return conn, failure{}
}

// awaitWelcome returns the server's welcome or goodbye, or closes the connection if ctx is done first. If the
// application gives up, it says goodbye, or else the session that the hello has opened would wait for a resume.
func (conn *connection) awaitWelcome(ctx context.Context, givesUp func() bool) (*wireFrame, error) {
	closed := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer close(closed)
		defer conn.close()
		if givesUp() {
			defer time.AfterFunc(closeTimeout, conn.close).Stop()
			conn.write(jsonFrame(kindGoodbye, "", goodbye{Reason: reasonNormal, Name: "normal"}))
		}
	})
	response, err := conn.readWelcome()
	if !stop() {
		<-closed
		return nil, ctx.Err()
	}
	return response, err
}

func (conn *connection) readWelcome() (*wireFrame, error) {
	for {
		f, err := conn.read()
		switch {
		case err != nil:
			return nil, fmt.Errorf("the handshake failed; check that the URL is that of a relay listener: %w", err)
		case f.Kind == kindWelcome || f.Kind == kindGoodbye:
			return f, nil
		case f.Kind.InSession():
			return nil, rejection(ErrProtocol, "the server sent a frame of kind %d before its welcome", f.Kind)
		}
	}
}

func (c *Client) goodbyeLocked(f *wireFrame) failure {
	var bye goodbye
	if err := readBody(f, &bye); err != nil {
		return failure{err: err}
	}
	if bye.Received != nil {
		if err := c.outbox.acknowledgeLast(*bye.Received); err != nil {
			return failure{err: err}
		}
	}
	code, special := reasonCodes[bye.Reason]
	if !special {
		code = ErrConnectionClosed
	}
	if bye.Reason == reasonVersionMismatch {
		bye.Text += "; this client needs a node of relay 2"
	}
	err := wrap(code, &CloseError{bye.Name, bye.Text})
	if code == ErrUnauthenticated && bye.Reconnect {
		// The user was revoked a moment ago. A later token can work, but this one never will.
		if c.opts.tokenSource != nil {
			c.credentials.token, c.session.secret = "", ""
			return failure{err: err, renew: true, delay: fromMillis(bye.ReconnectAfterMS)}
		}
		bye.Reconnect = false
	}
	err.Temporary = bye.Reconnect
	if (code == ErrExpired || code == ErrUnauthenticated) && c.discardTokenLocked() {
		c.session.secret = ""
		return failure{err: err, retry: true}
	}
	return failure{err: err, final: !bye.Reconnect, redirect: bye.ReconnectTo, delay: fromMillis(bye.ReconnectAfterMS)}
}

// serve exchanges frames until the connection ends. All of its goroutines have exited when it returns.
func (c *Client) serve(conn *connection) failure {
	ctx, stop := context.WithCancel(context.Background())
	var helpers sync.WaitGroup
	var silent error
	helpers.Add(2)
	go func() { defer helpers.Done(); c.writeLoop(ctx, conn) }()
	go func() { defer helpers.Done(); silent = c.watch(ctx, conn) }()

	lost := c.readLoop(conn)
	stop()
	conn.close()
	helpers.Wait()
	c.mu.Lock()
	defer c.mu.Unlock()
	c.conn = nil
	conn.cancel()
	c.broadcastLocked()
	if silent != nil {
		lost.err = silent
	}
	return lost
}

func (c *Client) readLoop(conn *connection) failure {
	for {
		f, err := conn.read()
		if err != nil && !errors.Is(err, errMalformedFrame) && !errors.Is(err, errFrameTooLarge) {
			return failure{err: err}
		}
		if errors.Is(err, errFrameTooLarge) {
			err = fmt.Errorf("%w (the client's option MaxFrameBytes)", err)
		}
		c.mu.Lock()
		if err == nil && f.Kind == kindGoodbye {
			lost := c.goodbyeLocked(f)
			c.mu.Unlock()
			return lost
		}
		if err == nil && c.ctx.Err() == nil {
			err = c.receiveLocked(conn, f)
		}
		if err != nil {
			// Resuming would make the server send the same frame again, so the session is abandoned.
			c.session.secret = ""
			conn.goodbye = &goodbye{Reason: reasonProtocol, Name: "protocol", Text: err.Error()}
			c.mu.Unlock()
			notify(conn.wake)
			conn.awaitHangUp()
			return failure{err: wrap(ErrProtocol, err)}
		}
		c.mu.Unlock()
	}
}

// awaitHangUp discards incoming frames until the server hangs up, which gives the writer time to send a goodbye.
func (conn *connection) awaitHangUp() {
	defer time.AfterFunc(closeTimeout, conn.close).Stop()
	for {
		if _, err := conn.read(); err != nil {
			return
		}
	}
}

// writeLoop sends frames until ctx is done. After a write error it leaves the connection open, because the reader may
// still find a goodbye that explains the error.
func (c *Client) writeLoop(ctx context.Context, conn *connection) {
	for {
		c.mu.Lock()
		bye := conn.goodbye
		var batch []*wireFrame
		if bye != nil {
			batch = append(conn.closing, jsonFrame(kindGoodbye, "", bye))
		} else {
			batch = c.nextBatchLocked(conn)
		}
		c.mu.Unlock()
		if conn.write(batch...) != nil || bye != nil {
			return
		}
		select {
		case <-conn.wake:
		case <-ctx.Done():
			return
		}
	}
}

// watch sends heartbeats, and ends the connection when the server is silent or the client closes. It returns an error
// in the first case.
func (c *Client) watch(ctx context.Context, conn *connection) error {
	var tick <-chan time.Time
	if conn.heartbeat > 0 {
		ticker := time.NewTicker(conn.heartbeat / 2)
		defer ticker.Stop()
		tick = ticker.C
	}
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-c.ctx.Done():
			c.mu.Lock()
			conn.goodbye = &goodbye{Reason: reasonNormal, Name: "normal"}
			c.mu.Unlock()
			notify(conn.wake)
			// Closing with unread data would reset the connection, and the server might never see the goodbye.
			sleep(ctx, closeTimeout)
			conn.close()
			return nil
		case <-tick:
		}
		switch silence := conn.activity.silence(); {
		case silence >= conn.heartbeat*5/2:
			conn.close()
			return fmt.Errorf("the server sent nothing for %s", silence.Round(time.Millisecond))
		case silence >= conn.heartbeat:
			c.mu.Lock()
			c.reportCountLocked(conn, kindPing, conn.nextPing())
			c.mu.Unlock()
		}
	}
}

func (conn *connection) nextPing() uint32 {
	conn.lastPing = max(1, conn.lastPing+1)
	return conn.lastPing
}
