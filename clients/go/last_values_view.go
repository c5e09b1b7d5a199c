package relay

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"sync"
	"time"
)

// ViewOption configures a [LastValuesView].
type ViewOption func(*viewOptions)

type viewOptions struct {
	token       string
	tokenSource TokenSource
}

// ViewToken authorizes a view with a fixed subscription token. The view ends with [ErrExpired] when that expires.
func ViewToken(token string) ViewOption {
	return func(o *viewOptions) { o.token = token }
}

// ViewTokenFunc authorizes a view with subscription tokens from source, which is called again when one has expired.
func ViewTokenFunc(source TokenSource) ViewOption {
	return func(o *viewOptions) { o.tokenSource = source }
}

// LastValuesView holds the last value of each channel that matches a pattern, and keeps itself up to date. It is safe
// for concurrent use. Its readers share the messages, so do not modify them.
type LastValuesView struct {
	ctx    context.Context // cancelled when the view or its client ends, with the reason as its cause
	cancel context.CancelCauseFunc

	// Only the view's follower changes the fields below, so it reads them without the lock.
	mu           sync.Mutex
	values       map[string]*Message
	currentUntil time.Time
	staleReason  string
}

// LastValuesView returns a view of the last values (retained messages) that match pattern, once all have arrived. The
// view then applies replacements, removals and expiry, also across lost sessions. It can skip values that are soon
// replaced.
//
// Unless onChange is nil, it gets the channels whose values were set, removed or have expired, starting with all of
// them. It is also called when [LastValuesView.IsCurrent] changes or the view fails. It runs in the view's own
// goroutine, which applies no changes meanwhile.
func (c *Client) LastValuesView(
	ctx context.Context, pattern string, onChange func(view *LastValuesView, channels []string), opts ...ViewOption,
) (*LastValuesView, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	v := &LastValuesView{staleReason: "the node has not sent the values yet"}
	v.ctx, v.cancel = context.WithCancelCause(c.ctx)
	f := &viewFollower{client: c, view: v, pattern: pattern, onChange: onChange, loaded: make(chan struct{})}
	for _, opt := range opts {
		opt(&f.opts)
	}

	c.mu.Lock()
	c.lastView++
	f.number = c.lastView
	c.views[f.number] = v
	c.workLocked(f.run)
	c.mu.Unlock()

	select {
	case <-f.loaded:
	case <-v.Done():
		if !f.hasLoaded() { // Otherwise, onChange has closed the view, or is told of its error.
			return nil, v.Err()
		}
	case <-ctx.Done():
		err := interrupted(ctx.Err(), false)
		err.Message = "the last values have not arrived: " + v.StaleReason()
		v.Close()
		return nil, err
	}
	return v, nil
}

// Get returns a channel's last value, and whether it has one.
func (v *LastValuesView) Get(channel string) (*Message, bool) {
	v.mu.Lock()
	defer v.mu.Unlock()
	m, ok := v.visibleValues()[channel]
	return m, ok
}

// Values returns the present values by channel. Later changes do not affect the result.
func (v *LastValuesView) Values() map[string]*Message {
	v.mu.Lock()
	defer v.mu.Unlock()
	return maps.Clone(v.visibleValues())
}

// Len returns the number of channels that have a value.
func (v *LastValuesView) Len() int {
	v.mu.Lock()
	defer v.mu.Unlock()
	return len(v.visibleValues())
}

// IsCurrent reports whether the view has every change that was acknowledged more than ten seconds ago, unless the
// store itself has lost it. While this is false, the view keeps its values.
func (v *LastValuesView) IsCurrent() bool { return v.StaleReason() == "" }

// StaleReason returns why the view is not current, as a sentence for a log, or "" if it is.
func (v *LastValuesView) StaleReason() string {
	if err := v.Err(); err != nil {
		return err.Error()
	}
	v.mu.Lock()
	defer v.mu.Unlock()
	if time.Now().Before(v.currentUntil) {
		return ""
	}
	return cmp.Or(v.staleReason, "the node has not answered in time")
}

// Done returns a channel that is closed when the view has ended.
func (v *LastValuesView) Done() <-chan struct{} { return v.ctx.Done() }

// Err returns nil until Done is closed, and then the reason. That is [ErrClosed] if the application ended the view. A
// view that has lost its permission is empty.
func (v *LastValuesView) Err() error { return context.Cause(v.ctx) }

// Close stops following the changes. The values remain. It does not wait for a running onChange, which may call it.
func (v *LastValuesView) Close() { v.cancel(ErrClosed) }

// visibleValues hides the values from the moment at which the view loses its access, even if its follower is busy.
func (v *LastValuesView) visibleValues() map[string]*Message {
	if isLostAccess(v.Err()) {
		return map[string]*Message{}
	}
	return v.values
}

func isLostAccess(err error) bool { return isTokenRejection(err) || errors.Is(err, ErrRefused) }
