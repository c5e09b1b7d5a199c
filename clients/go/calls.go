package relay

import (
	"context"
	"errors"
	"fmt"
	"iter"
)

// Call calls a procedure and returns its reply. With [ToUser] or [ToSession], it calls that client instead.
//
// The provider sees the context's deadline, and its own context is cancelled if the caller gives up. If the provider
// streams its results, Call returns the last one.
func (c *Client) Call(ctx context.Context, name string, value any, opts ...MessageOption) (*Message, error) {
	o, err := newOutgoing(kindPull, name, value, opts)
	if err != nil {
		return nil, err
	}
	var partial *wireFrame
	o.noAck, o.more = false, func(f *wireFrame) { partial = f }
	reply, err := c.roundTrip(ctx, o)
	if err != nil {
		return nil, err
	}
	if partial != nil && isEmpty(reply) {
		reply = partial
	}
	return newMessage(reply), nil
}

func isEmpty(reply *wireFrame) bool { return len(reply.Body) == 0 && Codec(reply.Codec) == CodecRaw }

// CallStream is like [Client.Call], but iterates over all results that the provider sends. An error ends the
// iteration, and leaving the loop early cancels the call. The deadline applies to the call as a whole.
func (c *Client) CallStream(
	ctx context.Context, name string, value any, opts ...MessageOption,
) iter.Seq2[*Message, error] {
	return func(yield func(*Message, error) bool) {
		ctx, cancel := c.withTimeout(ctx)
		defer cancel()
		results := newMailbox[*wireFrame](defaultBufferMessages, defaultBufferBytes)
		o, err := newOutgoing(kindPull, name, value, opts)
		if err == nil {
			c.streamTo(results, o)
			o.deadline, _ = ctx.Deadline()
			err = c.send(ctx, o)
		}
		if err != nil {
			yield(nil, err)
			return
		}
		defer c.abandon(o, context.Canceled)
		defer context.AfterFunc(ctx, func() { c.abandon(o, ctx.Err()) })()
		for {
			f, err := results.take(context.Background(), 0)
			if err != nil {
				if err != errEndOfStream {
					yield(nil, err)
				}
				return
			}
			if !yield(newMessage(f), nil) {
				return
			}
		}
	}
}

var errEndOfStream = errors.New("end of stream")

// streamTo makes a call put its replies into a mailbox, and close that when the call ends.
func (c *Client) streamTo(results *mailbox[*wireFrame], o *outgoing) {
	o.noAck = false
	o.more = func(f *wireFrame) {
		if !results.offer(f, len(f.Body)+frameOverhead) {
			c.abandonLocked(o, wrap(ErrCancelled, fmt.Errorf("%w: too many results are unread", ErrSlowConsumer)))
		}
	}
	o.done = func(f *wireFrame, err error) {
		if err == nil {
			if err = errEndOfStream; !isEmpty(f) {
				results.force(f)
			}
		}
		results.close(err)
	}
}
