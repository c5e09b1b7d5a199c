package relay

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"
)

// deadlineFieldBytes is the most that the deadline adds to a call when it is sent.
const deadlineFieldBytes = 11

// Receipt is the server's confirmation of a publication, push or queue message.
type Receipt struct {
	// Position is set if the channel has a history. A queued message has only an Offset.
	Position
	// Reached is the number of sessions that the message was passed to.
	Reached int
	// Repeated reports that the server already had a message with this [IdempotencyKey].
	Repeated bool
	// Unsure is the number of nodes whose sessions Reached leaves out, because they did not answer or because of
	// [NoCount].
	Unsure int
}

// Publish sends a value to the subscribers of a channel, and waits for the server's confirmation.
func (c *Client) Publish(ctx context.Context, channel string, value any, opts ...MessageOption) (Receipt, error) {
	return c.post(ctx, kindPublish, channel, value, opts)
}

// Push sends a one-way direct message. [ToUser], [ToSession] or [ToAll] selects the receivers. Without one of them,
// the message goes to a provider of the procedure name.
func (c *Client) Push(ctx context.Context, name string, value any, opts ...MessageOption) (Receipt, error) {
	return c.post(ctx, kindPush, name, value, opts)
}

func (c *Client) post(ctx context.Context, kind frameKind, name string, v any, opts []MessageOption) (Receipt, error) {
	o, err := newOutgoing(kind, name, v, opts)
	if err != nil {
		return Receipt{}, err
	}
	if o.noAck {
		if o.frame.Has(fieldTTLMS) && !o.frame.Has(fieldDeliverAt) {
			o.deadline = time.Now().Add(fromMillis(o.frame.Uint(fieldTTLMS)))
		}
		return Receipt{}, c.send(ctx, o)
	}
	reply, err := c.roundTrip(ctx, o)
	if err != nil {
		return Receipt{}, err
	}
	return Receipt{
		Position: positionOf(reply),
		Reached:  int(reply.Uint(fieldReached)),
		Repeated: reply.Has(fieldRepeated),
		Unsure:   int(reply.Uint(fieldUnsure)),
	}, nil
}

// Flush waits until the server has received everything that was sent before the call. It fails with
// [ErrConnectionClosed] if a session has ended since the previous Flush, and may have taken [NoAck] messages with it.
func (c *Client) Flush(ctx context.Context) error {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	b := &c.outbox
	last, lostBefore := b.lastNumber, b.lostFlushed
	b.flushers++
	c.wakeWriterLocked()
	err := c.waitLocked(ctx, func() bool { return !b.holds(last) })
	b.flushers--
	if err != nil {
		return interrupted(err, true)
	}
	if b.lostFlushed = b.lost; b.lost > lostBefore {
		return lostMessages(b.lost - lostBefore)
	}
	return nil
}

// send queues a frame for the application, waiting while the client is at its limits.
func (c *Client) send(ctx context.Context, o *outgoing) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.admitLocked(ctx, o); err != nil {
		return err
	}
	c.enqueueLocked(o)
	return nil
}

// admitLocked validates a frame, and waits until there is room for it.
func (c *Client) admitLocked(ctx context.Context, o *outgoing) error {
	if err := c.measureLocked(o); err != nil {
		return err
	}
	hasRoom := func() bool {
		return (len(c.outbox.queue) == 0 || c.outbox.queueBytes+o.size <= c.opts.sendBufferBytes) &&
			(o.done == nil || len(c.requests) < c.opts.maxPending)
	}
	if !hasRoom() {
		var cancel context.CancelFunc
		ctx, cancel = c.withTimeout(ctx)
		defer cancel()
	}
	discards := c.sender.discards
	if err := c.waitLocked(ctx, hasRoom); err != nil {
		return interrupted(err, false)
	}
	if c.sender.discards != discards {
		return userChanged()
	}
	return nil
}

// measureLocked sets the size of a frame, or fails if the frame cannot be sent.
func (c *Client) measureLocked(o *outgoing) error {
	var scratch [256]byte
	head, err := o.frame.AppendHead(scratch[:0])
	if errors.Is(err, errFrameName) {
		return rejection(ErrBadName, "%v", err)
	}
	if err != nil {
		return rejection(ErrBadBody, "%v", err)
	}
	o.size = len(head) + len(o.frame.Body)
	if o.frame.Kind == kindPull {
		o.size += deadlineFieldBytes
	}
	return c.checkSizeLocked(o)
}

// checkSizeLocked rejects a frame that would make the server close the connection.
func (c *Client) checkSizeLocked(o *outgoing) error {
	if limit := c.session.maxFrameBytes; limit > 0 && o.size > limit {
		return rejection(ErrTooLarge, "the message has %d bytes; the server's limit is %d (%s)",
			o.size, limit, cmp.Or(c.session.frameLimitName, "limits.frame_bytes_max"))
	}
	return nil
}

func (c *Client) enqueueLocked(o *outgoing) {
	if o.done != nil {
		for c.lastSeq++; c.lastSeq == 0 || c.requests[c.lastSeq] != nil; c.lastSeq++ {
		}
		o.frame.Seq = c.lastSeq
		c.requests[c.lastSeq] = o
	}
	c.outbox.add(o)
	c.wakeWriterLocked()
}

func (c *Client) wakeWriterLocked() {
	if c.conn != nil {
		notify(c.conn.wake)
	}
}

// sendInternalLocked queues a frame that belongs to the current session, such as a response or a subscribe request.
// It bypasses the limits, because the number of such frames is bounded by the things that they refer to.
func (c *Client) sendInternalLocked(f *wireFrame, done func(*wireFrame, error)) {
	o := &outgoing{frame: f, bound: true, done: done}
	err := c.measureLocked(o)
	if c.ctx.Err() != nil {
		err = interrupted(c.Err(), false)
	}
	switch {
	case err == nil:
		c.enqueueLocked(o)
	case done != nil:
		done(nil, err)
	default:
		c.report(err)
	}
}

// finishLocked completes a request.
func (c *Client) finishLocked(o *outgoing, reply *wireFrame, err error) {
	delete(c.requests, o.frame.Seq)
	c.broadcastLocked()
	o.done(reply, err)
}

// abandonLocked fails a request whose caller has given up, unless it is already complete.
func (c *Client) abandonLocked(o *outgoing, err *Error) {
	if c.requests[o.frame.Seq] != o {
		return
	}
	if !o.sent {
		c.outbox.withdraw(o)
	} else if o.frame.Kind == kindPull {
		c.sendInternalLocked(&wireFrame{Kind: kindCancel, Seq: o.frame.Seq}, nil)
	}
	c.finishLocked(o, nil, err)
}

func (c *Client) abandon(o *outgoing, cause error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.abandonLocked(o, interrupted(cause, o.sent))
}

func (c *Client) responseLocked(f *wireFrame) {
	o := c.requests[f.Seq]
	switch {
	case f.Kind == kindError && f.Seq == 0:
		c.report(fmt.Errorf("the server rejected a message to %q: %w", f.Name, errorFromFrame(f)))
	case o == nil || !o.sent:
		// The request was abandoned.
	case f.Kind == kindError:
		c.finishLocked(o, nil, errorFromFrame(f))
	case f.Flags&flagMore == 0:
		c.publishedLocked(o.frame, f)
		c.finishLocked(o, f, nil)
	case o.more != nil:
		o.more(f)
	}
}

// roundTrip sends a request and waits for its final response.
func (c *Client) roundTrip(ctx context.Context, o *outgoing) (*wireFrame, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	var reply *wireFrame
	var failed error
	finished := make(chan struct{})
	o.done = func(f *wireFrame, err error) {
		reply, failed = f, err
		close(finished)
	}
	if o.frame.Kind == kindPull {
		o.deadline, _ = ctx.Deadline()
	}
	if err := c.send(ctx, o); err != nil {
		return nil, err
	}
	select {
	case <-finished:
	case <-ctx.Done():
		c.abandon(o, ctx.Err())
	}
	return reply, failed
}

// query performs a request that is safe to repeat in a new session. It decodes the final reply into body, and returns
// the replies that preceded it.
func (c *Client) query(ctx context.Context, f *wireFrame, body any) ([]*wireFrame, error) {
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	for {
		var parts []*wireFrame
		attempt := *f
		collect := func(part *wireFrame) { parts = append(parts, part) }
		reply, err := c.roundTrip(ctx, &outgoing{frame: &attempt, more: collect})
		if err == nil {
			return parts, readBody(reply, body)
		}
		if !errors.Is(err, errSessionLost) {
			return nil, err
		}
	}
}
