package relay

import (
	"context"
	"errors"
	"fmt"
	"time"

	"relay.invalid/relay/internal/wire"
)

// retryDelay is the pause before the client repeats an internal operation that failed temporarily.
const retryDelay = 500 * time.Millisecond

// expiry is the part of several protocol bodies that gives the remaining lifetime of a token.
type expiry struct {
	ExpiresInMS *uint64 `json:"expires_in_ms"`
}

// credentials is the state of the login token.
type credentials struct {
	token      string
	expires    time.Time // zero if it is unknown or the token never expires
	untried    bool      // whether the token is new, so that a rejection is final
	refreshing bool
}

func (cr *credentials) accepted(e expiry) {
	cr.untried, cr.expires = false, time.Time{}
	if e.ExpiresInMS != nil {
		cr.expires = time.Now().Add(fromMillis(*e.ExpiresInMS))
	}
}

// fetch calls the source with a time limit.
func (source TokenSource) fetch(ctx context.Context, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	token, err := source(ctx)
	if err == nil && token == "" {
		err = errors.New("the token function returned an empty token")
	}
	if err != nil {
		return "", fmt.Errorf("cannot get a token: %w", err)
	}
	return token, nil
}

// ensureToken gets a token for the next hello, unless the current one is still valid.
func (c *Client) ensureToken(ctx context.Context) error {
	c.mu.Lock()
	cr := &c.credentials
	valid := cr.token != "" && (cr.expires.IsZero() || time.Now().Before(cr.expires))
	// A token from an earlier, failed attempt may have expired since, so its rejection is not final.
	cr.untried = false
	c.mu.Unlock()
	if valid || c.opts.tokenSource == nil {
		return nil
	}
	token, err := c.opts.tokenSource.fetch(ctx, c.opts.connectTimeout)
	if err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	cr.token, cr.expires, cr.untried = token, time.Time{}, true
	return nil
}

// discardTokenLocked handles a rejected token, and reports whether a new one is worth trying.
func (c *Client) discardTokenLocked() bool {
	if c.opts.tokenSource == nil || c.credentials.untried {
		return false
	}
	c.credentials.token = ""
	return true
}

// refreshLocked responds to the server's request for a new token. It keeps trying while the session lasts.
func (c *Client) refreshLocked() {
	if c.opts.tokenSource == nil || c.credentials.refreshing {
		return
	}
	c.credentials.refreshing = true
	generation := c.session.generation
	go func() {
		for again := true; again; {
			token, err := c.opts.tokenSource.fetch(c.ctx, c.opts.connectTimeout)
			again = err != nil && !isRefusal(err)
			if err == nil {
				err = c.Refresh(c.ctx, token)
				again = isTemporary(err)
			}
			if err != nil {
				c.report(fmt.Errorf("cannot refresh the token: %w", err))
			}
			again = again && sleep(c.ctx, retryDelay)
			c.mu.Lock()
			again = again && c.session.generation == generation
			c.credentials.refreshing = again
			c.mu.Unlock()
		}
	}()
}

// Refresh replaces the session's token without reconnecting. With [TokenFunc], the client does this by itself.
func (c *Client) Refresh(ctx context.Context, token string) error {
	var reply expiry
	if _, err := c.query(ctx, jsonFrame(wire.Refresh, "", map[string]string{"token": token}), &reply); err != nil {
		return err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.credentials.token = token
	c.credentials.accepted(reply)
	return nil
}

// renewTokens replaces a subscription's token each time the subscription asks for it, until the subscription ends.
func (s *Subscription) renewTokens() {
	c := s.client
	for {
		select {
		case <-s.tokenDue:
		case <-s.ctx.Done():
			return
		}
		token, err := s.opts.tokenSource.fetch(s.ctx, c.opts.connectTimeout)
		c.mu.Lock()
		switch {
		case s.ctx.Err() != nil:
		case err == nil:
			s.opts.Token = token
			s.joinLocked()
		case isRefusal(err):
			s.failLocked(err)
		default:
			c.report(fmt.Errorf("subscription %q: %w", s.name, err))
			notify(s.tokenDue)
		}
		c.mu.Unlock()
		sleep(s.ctx, retryDelay)
	}
}
