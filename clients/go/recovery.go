package relay

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"
)

const (
	// maxBackfills limits the client's concurrent history requests for gaps, because the server limits them too.
	maxBackfills     = 4
	backfillPageSize = 1000
	maxBackfillTries = 10
	// maxCursors limits the channels whose position one pattern subscription remembers.
	maxCursors = 10000
	// quietCheckInterval is how long a channel is quiet before its history is checked for a missed final event.
	quietCheckInterval = time.Minute
)

// cursor is the position up to which a reader has processed a channel.
type cursor struct {
	Position
	oldEpoch    string // the previous epoch, whose events may still be in the mailbox
	gapReported bool   // whether nothing has been delivered since a gap was reported
}

// isEmpty reports whether the channel had no publications yet. Its first one replaces the provisional epoch.
func (cur *cursor) isEmpty() bool { return cur.Offset == 0 && strings.HasPrefix(cur.Epoch, "-") }

func (cur *cursor) restart(epoch string) { cur.oldEpoch, cur.Position = cur.Epoch, Position{0, epoch} }

// reader turns a subscription's mailbox into a sequence of events without gaps or duplicates.
//
// It runs in the application's goroutine, and fetches missed events a page at a time while newer ones wait in the
// mailbox. Recovery therefore proceeds at the application's pace and needs no further buffers. All progress is kept in
// the fields, so a cancelled context loses nothing.
type reader struct {
	sub     *Subscription
	cursors map[string]*cursor
	page    []*wireFrame // fetched events that have not been delivered
	behind  []string     // the channels whose history must be fetched
	blocked *wireFrame   // an event that follows a gap, and waits for it to be filled
}

func (r *reader) next(ctx context.Context) (*Message, error) {
	s := r.sub
	for {
		var f *wireFrame
		var err error
		switch {
		case s.discarding.Load():
			return nil, ErrClosed
		case s.client.ctx.Err() != nil:
			return nil, s.client.Err()
		case len(r.page) > 0:
			f = shift(&r.page)
		case len(r.behind) > 0:
			err = r.fetch(ctx)
		case r.blocked != nil:
			f, r.blocked = r.sequence(r.blocked, true), nil
		default:
			f, err = r.receive(ctx)
		}
		if err != nil {
			return nil, err
		}
		if f != nil && s.wants(f) {
			return newMessage(f), nil
		}
	}
}

// receive processes one item from the mailbox, and returns an event if that is ready for delivery.
func (r *reader) receive(ctx context.Context) (*wireFrame, error) {
	s := r.sub
	var idle time.Duration
	if r.cursors[s.name] != nil {
		idle = quietCheckInterval
	}
	it, err := s.mailbox.take(ctx, idle)
	switch f := it.message; {
	case err != nil:
		return nil, err
	case it.presence != nil:
		s.opts.onPresence(*it.presence)
	case it.isGap:
		s.gapDue.Store(false)
		s.opts.onGap(s.name)
	case f == nil:
		s.checkDue.Store(false)
		if s.tracksPositions() {
			r.behind = slices.Sorted(maps.Keys(r.cursors))
		}
	case isPositionedLastValue(f):
		return r.claimLastValue(f.Name, func(waiting *wireFrame) bool { return waiting == f }), nil
	case !f.Has(fieldOffset) || !s.tracksPositions():
		return f, nil
	default:
		return r.sequence(f, false), nil
	}
	return nil, nil
}

// isPositionedLastValue reports whether an event is the last value of a channel that has a history.
func isPositionedLastValue(f *wireFrame) bool { return f.Flags&flagRetained != 0 && f.Has(fieldOffset) }

// claimLastValue returns the channel's undelivered last value if that is due, and otherwise nil. It returns each once.
func (r *reader) claimLastValue(channel string, isDue func(*wireFrame) bool) *wireFrame {
	s := r.sub
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	f := s.lastValues[channel]
	if f == nil || !isDue(f) {
		return nil
	}
	delete(s.lastValues, channel)
	return f
}

// mergeLastValue moves the channel's last value from the mailbox to its place in the fetched page, if the page has
// passed it. It would otherwise follow newer events, and seem to replace them.
func (r *reader) mergeLastValue(channel string, reached Position) {
	f := r.claimLastValue(channel, func(waiting *wireFrame) bool {
		at := positionOf(waiting)
		return at.Epoch == reached.Epoch && at.Offset <= reached.Offset
	})
	if f == nil {
		return
	}
	index := slices.IndexFunc(r.page, func(event *wireFrame) bool { return event.Uint(fieldOffset) > f.Uint(fieldOffset) })
	if index < 0 {
		index = len(r.page)
	}
	r.page = slices.Insert(r.page, index, f)
}

// sequence returns f if it is the channel's next event. It returns nil if f is a duplicate, or must wait for a gap to
// be filled. If that has already been tried, f is accepted after the gap.
func (r *reader) sequence(f *wireFrame, filled bool) *wireFrame {
	at, cur := positionOf(f), r.cursors[f.Name]
	switch {
	case cur == nil:
		r.track(f.Name, at)
		return f
	case at.Epoch == cur.Epoch:
	case at.Epoch == cur.oldEpoch:
		return nil
	default:
		if !cur.isEmpty() {
			r.reportGap(f.Name, cur)
		}
		cur.restart(at.Epoch)
	}
	if at.Offset <= cur.Offset {
		return nil
	}
	if at.Offset > cur.Offset+1 && !r.sub.selective() {
		if !filled {
			r.blocked, r.behind = f, []string{f.Name}
			return nil
		}
		r.reportGap(f.Name, cur)
	}
	cur.Offset, cur.gapReported = at.Offset, false
	return f
}

func (r *reader) track(channel string, at Position) {
	if len(r.cursors) >= maxCursors {
		for victim := range r.cursors {
			delete(r.cursors, victim)
			break
		}
	}
	r.cursors[channel] = &cursor{Position: at}
}

// fetch loads the next page for the first channel that is behind. It fails only if ctx is done.
func (r *reader) fetch(ctx context.Context) error {
	channel := r.behind[0]
	cur := r.cursors[channel]
	frames, end, err := r.requestPage(ctx, channel, cur.Position)
	if err != nil {
		if ctx.Err() != nil {
			return ctx.Err()
		}
		shift(&r.behind)
		if !errors.Is(r.sub.Err(), ErrClosed) {
			r.reportGap(channel, cur)
		}
		return nil
	}
	if end.Epoch != cur.Epoch {
		// The server answers a request for a provisional epoch only if nothing has been lost since.
		if !cur.isEmpty() || len(frames) == 0 {
			r.reportGap(channel, cur)
			cur.restart(end.Epoch)
			return nil
		}
		cur.restart(end.Epoch)
	}
	if end.Last > cur.Offset && end.First > cur.Offset+1 {
		r.reportGap(channel, cur)
	}
	if r.page = frames; len(frames) > 0 {
		cur.gapReported = false
	}
	if end.Next > cur.Offset {
		cur.Offset = end.Next
	} else {
		cur.Offset = max(cur.Offset, end.Last)
		shift(&r.behind)
	}
	r.mergeLastValue(channel, cur.Position)
	return nil
}

// requestPage reads the history after a position. It waits out disconnections, and retries temporary errors.
func (r *reader) requestPage(ctx context.Context, channel string, after Position) ([]*wireFrame, historyEnd, error) {
	s, c := r.sub, r.sub.client
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.ctx, cancel)()
	request := jsonFrame(kindHistory, channel, historyRequest{
		After: after.Offset, Epoch: after.Epoch, Limit: backfillPageSize,
	})
	for tries := 1; ; tries++ {
		var end historyEnd
		var generation int
		// The permission to read the history may come from the subscription's token.
		c.mu.Lock()
		err := c.waitLocked(ctx, func() bool { generation = c.session.generation; return s.active && c.conn != nil })
		c.mu.Unlock()
		if err != nil {
			return nil, end, err
		}
		select {
		case c.backfills <- struct{}{}:
		case <-ctx.Done():
			return nil, end, ctx.Err()
		}
		frames, err := c.query(ctx, request, &end)
		<-c.backfills
		c.mu.Lock()
		disturbed := !s.active || c.session.generation != generation
		c.mu.Unlock()
		if err == nil || !(disturbed || isTemporary(err)) || tries == maxBackfillTries || !sleep(ctx, retryDelay) {
			return frames, end, err
		}
	}
}

func (r *reader) reportGap(channel string, cur *cursor) {
	if cur.gapReported {
		return
	}
	cur.gapReported = true
	if onGap := r.sub.opts.onGap; onGap != nil {
		onGap(channel)
	} else {
		r.sub.client.report(rejection(ErrGone, "events of %q were missed and cannot be recovered; see OnGap", channel))
	}
}
