package relay

import (
	"fmt"
	"slices"
	"time"
)

// sendWindowBytes limits the frames that have been sent but not acknowledged. Further ones wait in the queue.
const sendWindowBytes = 1 << 20

// outgoing is a session frame on its way to the server, together with the callbacks for its responses.
type outgoing struct {
	frame    *wireFrame // must not change once it is sent
	size     int
	number   uint64    // the order in which frames were first queued
	deadline time.Time // for a call, when the caller gives up; for a NoAck message, when its TTL ends
	noAck    bool
	bound    bool // whether it is meaningful only in the current session
	sent     bool
	unread   bool // whether the server's goodbye has shown that it did not handle the frame

	more func(*wireFrame)        // receives the replies that precede the final one
	done func(*wireFrame, error) // receives the result; nil if no response is expected
}

// outbox holds the frames that the server has not acknowledged, so that they can be sent or resent.
type outbox struct {
	queue        []*outgoing // not sent yet
	queueBytes   int
	held         bool        // whether the application's frames must wait until the session's user is known
	unacked      []*outgoing // sent in this session, but not acknowledged
	unackedBytes int
	written      int    // how many of unacked have been written to the current connection
	acknowledged uint64 // the number of frames that the server has counted in this session
	lastNumber   uint64
	flushers     int // the number of goroutines in Flush
	lost         int // the number of NoAck messages that may have been lost
	lostFlushed  int // how many of those Flush has reported

	// awaitsAccess reports whether the publications to a channel must wait for a subscription's token. It may be nil.
	awaitsAccess func(channel string) bool
}

func (b *outbox) sent() uint64 { return b.acknowledged + uint64(len(b.unacked)) }

func (b *outbox) add(o *outgoing) {
	if o.number == 0 {
		b.lastNumber++
		o.number = b.lastNumber
	}
	b.queue = append(b.queue, o)
	b.queueBytes += o.size
}

// withdraw removes a frame that has not been sent.
func (b *outbox) withdraw(o *outgoing) {
	if i := slices.Index(b.queue, o); i >= 0 {
		b.queue = slices.Delete(b.queue, i, i+1)
		b.queueBytes -= o.size
	}
}

// withdrawAll removes and returns the unsent frames that match.
func (b *outbox) withdrawAll(matches func(*outgoing) bool) (withdrawn []*outgoing) {
	for _, o := range b.queue {
		if matches(o) {
			withdrawn = append(withdrawn, o)
			b.queueBytes -= o.size
		}
	}
	b.queue = slices.DeleteFunc(b.queue, matches)
	return withdrawn
}

// next removes and returns the next frame that may be sent, or nil if there is none. The frames before start must wait.
// It also returns the start for the next call.
func (b *outbox) next(start int) (*outgoing, int) {
	for start < len(b.queue) && !b.maySend(b.queue[start]) {
		start++
	}
	if start == len(b.queue) {
		return nil, start
	}
	index := start
	if b.held && !b.queue[start].bound {
		// Responses overtake, because a plugin may call the client to find out who its user is.
		index = slices.IndexFunc(b.queue, func(o *outgoing) bool {
			return o.frame.Kind == kindReply || o.frame.Kind == kindError
		})
	}
	if index < 0 {
		return nil, start
	}
	o := b.queue[index]
	if len(b.unacked) > 0 && b.unackedBytes+o.size > sendWindowBytes {
		return nil, start
	}
	copy(b.queue[1:], b.queue[:index]) // This closes the gap from the front, which usually moves nothing.
	shift(&b.queue)
	b.queueBytes -= o.size
	return o, start
}

func (b *outbox) maySend(o *outgoing) bool {
	return b.awaitsAccess == nil || o.frame.Kind != kindPublish || !b.awaitsAccess(o.frame.Name)
}

// take appends the frames that must be resent, and then as many new ones as the window allows.
func (b *outbox) take(batch []*wireFrame) []*wireFrame {
	for o, start := b.next(0); o != nil; o, start = b.next(start) {
		if !o.deadline.IsZero() {
			remaining := time.Until(o.deadline)
			if o.frame.Kind == kindPull {
				o.frame.SetUint(fieldDeadlineMS, millis(remaining))
			} else if remaining <= 0 {
				continue
			}
		}
		o.sent = true
		b.unacked = append(b.unacked, o)
		b.unackedBytes += o.size
	}
	for _, o := range b.unacked[b.written:] {
		o.unread = false
		batch = append(batch, o.frame)
	}
	b.written = len(b.unacked)
	return batch
}

// needsAcknowledgement reports whether anything is waiting for the server's count. Call it after take.
func (b *outbox) needsAcknowledgement() bool {
	return len(b.unacked) > 0 && (b.flushers > 0 || slices.ContainsFunc(b.queue, b.maySend))
}

// acknowledge discards the frames that the server has counted.
func (b *outbox) acknowledge(count uint64) error {
	if count < b.acknowledged || count > b.sent() {
		return fmt.Errorf("the server counts %d frames; expected %d to %d", count, b.acknowledged, b.sent())
	}
	for ; b.acknowledged < count; b.acknowledged++ {
		b.unackedBytes -= shift(&b.unacked).size
		b.written = max(0, b.written-1)
	}
	return nil
}

// acknowledgeLast takes a connection's final count. The server has not handled the frames that remain.
func (b *outbox) acknowledgeLast(count uint64) error {
	if err := b.acknowledge(count); err != nil {
		return err
	}
	for _, o := range b.unacked {
		o.unread = true
	}
	return nil
}

// rewind makes take resend the unacknowledged frames.
func (b *outbox) rewind() { b.written = 0 }

// holds reports whether any frame up to the given number is still unacknowledged.
func (b *outbox) holds(number uint64) bool {
	earlier := func(o *outgoing) bool { return o.number <= number }
	return slices.ContainsFunc(b.unacked, earlier) || slices.ContainsFunc(b.queue, earlier)
}

// reset empties the outbox for a new session. It returns the frames that can be sent there, and the number of NoAck
// messages that the old session may not have received.
func (b *outbox) reset() (unsent []*outgoing, lost int) {
	for _, o := range b.unacked {
		if o.noAck {
			lost++
		}
	}
	unsent = slices.DeleteFunc(b.queue, func(o *outgoing) bool { return o.bound })
	*b = outbox{
		lastNumber: b.lastNumber, flushers: b.flushers, lost: b.lost + lost, lostFlushed: b.lostFlushed,
		awaitsAccess: b.awaitsAccess,
	}
	return unsent, lost
}

func lostMessages(count int) error {
	return interrupted(fmt.Errorf("%d NoAck messages may have been lost: %w", count, errSessionLost), true)
}
