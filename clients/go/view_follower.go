package relay

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	// minViewInterval is the least time between two requests for changes. A value that changes faster is skipped.
	minViewInterval   = 100 * time.Millisecond
	minViewRetryDelay = 250 * time.Millisecond
	maxViewRetryDelay = 4 * time.Second
	// viewAnswerTimeout limits each request. The node holds one for up to four seconds, whatever RequestTimeout is.
	viewAnswerTimeout = 30 * time.Second
)

type viewRequest struct {
	View      uint64 `json:"view"`
	Open      bool   `json:"open,omitempty"`
	Immediate bool   `json:"immediate,omitempty"`
	Cursor    string `json:"cursor,omitempty"`
	Token     string `json:"token,omitempty"`
}

type viewEnd struct {
	Cursor    string `json:"cursor"`
	Count     int    `json:"count"`
	Reset     bool   `json:"reset"`
	More      bool   `json:"more"`
	CurrentMS uint64 `json:"current_ms"`
	Reason    string `json:"reason"`
	Warning   string `json:"warning"`
}

// viewPage is the outcome of one request.
type viewPage struct {
	viewEnd
	changes []*wireFrame
	askedAt time.Time
	err     error
}

// viewFollower keeps a view up to date, by asking the node for the changes since a cursor. It runs in one goroutine,
// which also calls onChange, so a slow application skips values and nothing piles up.
type viewFollower struct {
	client   *Client
	view     *LastValuesView
	pattern  string
	number   uint64
	opts     viewOptions
	onChange func(*LastValuesView, []string)
	loaded   chan struct{} // closed when the first complete list has arrived

	cursor       string
	isOpenOnNode bool
	// replacement is the complete list that is arriving. The old values remain visible until it has ended.
	replacement map[string]*Message
	wasCurrent  bool
	expiry      <-chan time.Time // fires when the view ceases to be current
}

func (f *viewFollower) run() {
	defer f.finish()
	c := f.client
	for {
		c.mu.Lock()
		err := c.waitLocked(f.view.ctx, func() bool { return c.conn != nil })
		conn := c.conn
		c.mu.Unlock()
		if err != nil {
			return
		}
		f.follow(conn)
		f.markStale("the client is not connected")
	}
}

// follow makes requests until the connection or the view ends. It does not wait for a request across connections,
// because that may be on a node that the session has left.
func (f *viewFollower) follow(conn *connection) {
	ctx, cancel := context.WithCancel(f.view.ctx)
	defer cancel()
	defer context.AfterFunc(conn.ctx, cancel)()

	retryDelay := minViewRetryDelay
	mayWait := false // After an interruption, the view must learn at once whether it is current.
	for {
		wasOpen := f.isOpenOnNode
		page := f.awaitPage(ctx, mayWait)
		if ctx.Err() != nil {
			return
		}
		pause, err := f.apply(page)
		mayWait = err == nil
		switch {
		case err == nil:
			retryDelay = minViewRetryDelay
		case wasOpen && (errors.Is(err, ErrNotFound) || errors.Is(err, ErrExpired)):
			f.isOpenOnNode = false // The node has lost the view, or has to ask the application again.
		case isTemporary(err):
			f.markStale(err.Error())
			pause = retryDelay/2 + rand.N(retryDelay/2)
			retryDelay = min(2*retryDelay, maxViewRetryDelay)
		default:
			f.view.cancel(err)
		}
		if !sleep(ctx, pause) {
			return
		}
	}
}

// awaitPage makes one request. If the view ceases to be current meanwhile, it reports that.
func (f *viewFollower) awaitPage(ctx context.Context, mayWait bool) viewPage {
	request := viewRequest{View: f.number, Open: !f.isOpenOnNode, Immediate: !mayWait, Cursor: f.cursor}
	pages := make(chan viewPage, 1)
	go func() { pages <- f.requestPage(ctx, request) }()
	for {
		select {
		case page := <-pages:
			return page
		case <-f.expiry:
			f.report(nil)
		case <-ctx.Done():
			return viewPage{err: ctx.Err()}
		}
	}
}

// requestPage runs in a goroutine of its own, so it uses only the fields that never change.
func (f *viewFollower) requestPage(ctx context.Context, request viewRequest) (page viewPage) {
	if request.Open {
		if request.Token, page.err = f.token(ctx); page.err != nil {
			return page
		}
	}
	ctx, cancel := context.WithTimeout(ctx, viewAnswerTimeout)
	defer cancel()
	page.askedAt = time.Now()
	page.changes, page.err = f.client.query(ctx, jsonFrame(kindLastValues, f.pattern, request), &page.viewEnd)
	return page
}

func (f *viewFollower) token(ctx context.Context) (string, error) {
	if f.opts.tokenSource == nil {
		return f.opts.token, nil
	}
	token, err := f.opts.tokenSource.fetch(ctx, f.client.opts.connectTimeout)
	if err != nil && !isRefusal(err) {
		return "", temporaryFailure(err.Error())
	}
	return token, err
}

// apply applies the outcome of one request, and returns the time until the next one is due.
func (f *viewFollower) apply(page viewPage) (time.Duration, error) {
	if page.err != nil {
		return 0, page.err
	}
	f.isOpenOnNode = true
	if page.Count != len(page.changes) {
		return 0, temporaryFailure("some replies were dropped")
	}
	if page.Warning != "" {
		f.client.warnOnce("view", f.pattern, page.Warning)
	}
	if page.Reset {
		f.replacement = map[string]*Message{}
	}
	f.cursor = page.Cursor

	v := f.view
	var changed []string
	if f.replacement != nil {
		applyChanges(f.replacement, page.changes)
	} else {
		v.mu.Lock()
		changed = applyChanges(v.values, page.changes)
		v.mu.Unlock()
	}
	if page.More {
		f.report(changed)
		return 0, nil
	}

	if f.replacement != nil {
		changed = differences(v.values, f.replacement)
		v.mu.Lock()
		v.values, f.replacement = f.replacement, nil
		v.mu.Unlock()
	}
	f.setCurrentUntil(page.askedAt.Add(fromMillis(page.CurrentMS)), page.Reason)
	if f.hasLoaded() {
		f.report(changed)
	} else {
		close(f.loaded)
		f.callBack(changed)
	}
	return time.Until(page.askedAt.Add(minViewInterval)), nil
}

// finish releases a view that has ended, and tells the application unless that has ended it.
func (f *viewFollower) finish() {
	c, v := f.client, f.view
	c.mu.Lock()
	delete(c.views, f.number)
	// The reply needs no handling, because the node also closes a view that makes no more requests.
	request := map[string]any{"view": f.number, "close": true, "limit": 0}
	c.sendInternalLocked(jsonFrame(kindLastValues, f.pattern, request), func(*wireFrame, error) {})
	c.mu.Unlock()

	err := v.Err()
	if err == ErrClosed || !f.hasLoaded() {
		return
	}
	var removed []string
	if isLostAccess(err) {
		removed = slices.Collect(maps.Keys(v.values))
	}
	if f.onChange == nil {
		c.report(fmt.Errorf("the view of %q has ended: %w", f.pattern, err))
	} else {
		f.onChange(v, removed)
	}
}

func (f *viewFollower) hasLoaded() bool {
	select {
	case <-f.loaded:
		return true
	default:
		return false
	}
}

func (f *viewFollower) markStale(reason string) {
	f.setCurrentUntil(time.Time{}, reason)
	f.report(nil)
}

func (f *viewFollower) setCurrentUntil(until time.Time, staleReason string) {
	f.view.mu.Lock()
	defer f.view.mu.Unlock()
	f.view.currentUntil, f.view.staleReason = until, staleReason
	f.expiry = time.After(time.Until(until))
}

func (f *viewFollower) report(changed []string) {
	if f.hasLoaded() && (len(changed) > 0 || f.view.IsCurrent() != f.wasCurrent) {
		f.callBack(changed)
	}
}

func (f *viewFollower) callBack(changed []string) {
	f.wasCurrent = f.view.IsCurrent()
	if f.onChange != nil && f.view.Err() == nil {
		f.onChange(f.view, changed)
	}
}

// applyChanges applies values and removals, and returns the channels that have changed.
func applyChanges(values map[string]*Message, changes []*wireFrame) (changed []string) {
	for _, change := range changes {
		if change.Flags&flagRetained != 0 {
			m := newMessage(change)
			m.Retained = true
			values[change.Name] = m
			changed = append(changed, change.Name)
		} else if values[change.Name] != nil {
			delete(values, change.Name)
			changed = append(changed, change.Name)
		}
	}
	return changed
}

// differences returns the channels whose values differ between two complete lists.
func differences(before, after map[string]*Message) (changed []string) {
	for channel := range before {
		if after[channel] == nil {
			changed = append(changed, channel)
		}
	}
	for channel, m := range after {
		if old := before[channel]; old == nil || !isSameValue(old, m) {
			changed = append(changed, channel)
		}
	}
	return changed
}

func isSameValue(a, b *Message) bool {
	hasSameBody := a.Codec == b.Codec && bytes.Equal(a.Data, b.Data)
	return hasSameBody && a.From.Session == b.From.Session && maps.Equal(a.Metadata, b.Metadata)
}

func temporaryFailure(text string) *Error {
	err := rejection(ErrUnavailable, "%s", text)
	err.Temporary = true
	return err
}
