package relay

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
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
	offered    string    // the latest token of Refresh, if the server has not decided on it
	expires    time.Time // zero if it is unknown or the token never expires
	untried    bool      // whether the token is new, so that a rejection is final
	halfLife   time.Time // when half of the token's lifetime has passed
	refreshBy  time.Time // when half of the time that the server allows for a refresh has passed
	refreshDue chan struct{}
}

func (cr *credentials) accepted(e expiry) {
	cr.untried, cr.expires, cr.halfLife = false, time.Time{}, time.Time{}
	if e.ExpiresInMS != nil {
		now, lifetime := time.Now(), fromMillis(*e.ExpiresInMS)
		cr.expires, cr.halfLife = now.Add(lifetime), now.Add(lifetime/2)
	}
}

func isTokenRejection(err error) bool { return isRefusal(err) || errors.Is(err, ErrExpired) }

// isLogout reports whether a token was refused because of its user's logout, rather than a revocation of its own. The
// two have the same code, and the server never changes these phrases.
func isLogout(err error) bool {
	text := err.Error()
	hasPhrase := strings.Contains(text, "tokens were revoked") || strings.Contains(text, "the user has logged out")
	return errors.Is(err, ErrUnauthenticated) && hasPhrase
}

// fetch calls the source with a time limit.
func (source TokenSource) fetch(ctx context.Context, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	token, err := source(ctx)
	if err == nil && token == "" {
		err = errors.New("the token function returned an empty token")
	}
	if err == nil && strings.HasPrefix(strings.TrimSpace(token), "<") {
		err = errors.New("the token function returned an HTML page; make it check the status of the response")
	}
	if err != nil {
		return "", fmt.Errorf("cannot get a token: %w", err)
	}
	return token, nil
}

// fetchFirst gets the first token of a client or subscription, and retries failures until the time limit.
func (source TokenSource) fetchFirst(ctx context.Context, timeout time.Duration) (string, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	for {
		token, err := source.fetch(ctx, timeout)
		if err == nil || isRefusal(err) || !sleep(ctx, retryDelay) {
			return token, err
		}
	}
}

// ensureToken gets a token for the next hello, unless the current one is still valid.
func (c *Client) ensureToken(ctx context.Context) error {
	c.mu.Lock()
	cr := &c.credentials
	valid := cr.token != "" && (cr.expires.IsZero() || time.Now().Before(cr.expires))
	// A token from an earlier, failed attempt may have expired since, so its rejection is not final.
	cr.untried = false
	fetch := c.opts.tokenSource.fetch
	if c.session.generation == 0 {
		fetch = c.opts.tokenSource.fetchFirst
	}
	c.mu.Unlock()
	if valid || c.opts.tokenSource == nil {
		return nil
	}
	token, err := fetch(ctx, c.opts.connectTimeout)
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
	cr := &c.credentials
	if c.opts.tokenSource == nil {
		if cr.token == "" || cr.offered == "" {
			return false
		}
		cr.token, cr.offered = cr.offered, ""
		return true
	}
	if cr.untried {
		return false
	}
	cr.token = ""
	return true
}

// refreshLocked responds to the server's request for a new token.
func (c *Client) refreshLocked(f *wireFrame) {
	var body expiry
	if err := readBody(f, &body); err != nil {
		c.report(err)
	}
	cr := &c.credentials
	cr.refreshBy = time.Now()
	if body.ExpiresInMS != nil {
		cr.refreshBy = cr.refreshBy.Add(fromMillis(*body.ExpiresInMS) / 2)
	}
	notify(cr.refreshDue)
}

// refreshTokens replaces the session's token each time the server asks for that, until the client closes.
//
// If tokens are short-lived, the server asks again as soon as it has accepted one. To avoid a busy loop, a token is
// used for half of its life, unless the server wants it replaced sooner.
func (c *Client) refreshTokens() {
	cr := &c.credentials
	var timer <-chan time.Time
	for {
		select {
		case <-c.ctx.Done():
			return
		case <-cr.refreshDue:
			c.mu.Lock()
			timer = time.After(min(time.Until(cr.refreshBy), time.Until(cr.halfLife)))
			c.mu.Unlock()
		case <-timer:
			if !c.Connected() {
				timer = time.After(retryDelay)
				continue
			}
			token, err := c.opts.tokenSource.fetch(c.ctx, c.opts.connectTimeout)
			if isRefusal(err) {
				c.shutDown(err)
				return
			}
			retry := err != nil
			if err == nil {
				err = c.Refresh(c.ctx, token)
				retry = isTemporary(err)
			}
			if err != nil {
				c.report(fmt.Errorf("cannot refresh the token: %w", err))
			}
			if retry {
				timer = time.After(retryDelay)
			}
		}
	}
}

// Refresh replaces the session's token without reconnecting. With [TokenFunc], the client does this by itself.
func (c *Client) Refresh(ctx context.Context, token string) error {
	c.mu.Lock()
	c.credentials.offered = token
	c.mu.Unlock()
	var reply expiry
	_, err := c.query(ctx, jsonFrame(kindRefresh, "", map[string]string{"token": token}), &reply)
	c.mu.Lock()
	defer c.mu.Unlock()
	// The request can time out during an outage, after which the client may need its token all the more.
	if c.credentials.offered == token && (err == nil || isTokenRejection(err)) {
		c.credentials.offered = ""
	}
	if err != nil {
		return err
	}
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
		c.mu.Lock()
		generation := c.session.generation
		c.mu.Unlock()
		token, err := s.opts.tokenSource.fetch(s.ctx, c.opts.connectTimeout)
		c.mu.Lock()
		switch {
		case s.ctx.Err() != nil:
		case err == nil:
			s.opts.Token, s.tokenGeneration = token, generation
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
