package relay

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// interestKey identifies an interest by its name and the kind of frame that ends it.
type interestKey struct {
	leaveKind frameKind
	name      string
}

// interestOwner is the part of an interest that differs between subscriptions, registrations and consumers. Its
// methods are called with Client.mu held.
type interestOwner interface {
	// joinFrame returns the request that establishes the interest on the server.
	joinFrame() *wireFrame
	// joined handles the reply to that request, before the interest's state reflects it.
	joined(reply *wireFrame) error
	// recovers reports whether the owner will join again by itself after this rejection.
	recovers(err error) bool
	// ended is called once, when the interest is over.
	ended(reason error)
}

// interest is state that the client maintains on the server, and restores in each new session.
type interest struct {
	interestKey
	client *Client
	owner  interestOwner
	ctx    context.Context // cancelled when the interest ends, with the reason as its cause
	cancel context.CancelCauseFunc

	// The fields below are guarded by Client.mu.
	established bool // whether the server has ever confirmed it
	active      bool // whether the server has it in the current session
	leaving     bool
	joins       int // the number of join requests without a response
	timer       *time.Timer
}

func (c *Client) newInterest(owner interestOwner, leaveKind frameKind, name string) *interest {
	i := &interest{interestKey: interestKey{leaveKind, name}, client: c, owner: owner}
	i.ctx, i.cancel = context.WithCancelCause(context.Background())
	return i
}

// Done returns a channel that is closed when the application, the server or the closing of the client has ended this.
func (i *interest) Done() <-chan struct{} { return i.ctx.Done() }

// Err returns nil until Done is closed, and then the reason. That is [ErrClosed] if the application ended it.
func (i *interest) Err() error { return context.Cause(i.ctx) }

// establish registers the interest, calls add with the lock held, and waits for the server's confirmation.
func (i *interest) establish(ctx context.Context, add func()) error {
	c := i.client
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	// A predecessor that is being stopped keeps the name until the server has responded.
	err := c.waitLocked(ctx, func() bool { old := c.interests[i.interestKey]; return old == nil || !old.leaving })
	if err != nil {
		return interrupted(err, false)
	}
	if c.interests[i.interestKey] != nil {
		return rejection(ErrConflict, "this client already uses %q; stop that first, or use a second client", i.name)
	}
	c.interests[i.interestKey] = i
	add()
	i.joinLocked()
	if err := c.waitLocked(ctx, func() bool { return i.established || i.ctx.Err() != nil }); err != nil {
		i.leaveLocked()
		i.endLocked(ErrClosed)
		return interrupted(err, true)
	}
	if !i.established {
		return i.Err()
	}
	return nil
}

func (i *interest) joinLocked() {
	if i.ctx.Err() != nil || i.leaving {
		return
	}
	i.joins++
	i.client.sendInternalLocked(i.owner.joinFrame(), func(reply *wireFrame, err error) {
		i.joins--
		switch {
		case i.ctx.Err() != nil || errors.Is(err, errSessionLost):
		case err == nil:
			if err := i.owner.joined(reply); err != nil {
				i.failLocked(err)
				return
			}
			i.established, i.active = true, true
		case i.joins > 0 || i.leaving:
			// The response to a later request decides.
		case i.established && i.owner.recovers(err):
		case i.established && isTemporary(err):
			i.afterLocked(retryDelay, i.joinLocked)
		default:
			i.failLocked(err)
		}
	})
}

// afterLocked schedules an action that runs with the lock held. It replaces the previous one.
func (i *interest) afterLocked(d time.Duration, action func()) {
	if i.timer != nil {
		i.timer.Stop()
	}
	i.timer = time.AfterFunc(d, func() {
		i.client.mu.Lock()
		defer i.client.mu.Unlock()
		action()
	})
}

// restoreLocked establishes the interest in a new session.
func (i *interest) restoreLocked() {
	i.active = false
	i.joinLocked()
}

// revokeLocked handles the server's notice that it has ended the interest.
func (i *interest) revokeLocked(err error) {
	i.active = false
	if i.joins == 0 && !i.leaving && !i.owner.recovers(err) {
		i.failLocked(err)
	}
}

// failLocked ends the interest because of an error.
func (i *interest) failLocked(err error) {
	if i.established {
		i.client.report(fmt.Errorf("%q has ended: %w", i.name, err))
	}
	if i.active {
		i.client.sendInternalLocked(&wireFrame{Kind: i.leaveKind, Name: i.name}, func(*wireFrame, error) {})
	}
	i.endLocked(err)
}

// leaveLocked asks the server to end the interest. It goes on receiving until the server has responded. Any response
// will do, because an error means that the server no longer has the interest.
func (i *interest) leaveLocked() {
	if i.ctx.Err() != nil || i.leaving {
		return
	}
	i.leaving = true
	f := &wireFrame{Kind: i.leaveKind, Name: i.name}
	i.client.sendInternalLocked(f, func(*wireFrame, error) { i.endLocked(ErrClosed) })
}

// leave ends the interest, and waits for the server's response if the client is connected.
func (i *interest) leave(ctx context.Context) error {
	c := i.client
	ctx, cancel := c.withTimeout(ctx)
	defer cancel()
	c.mu.Lock()
	defer c.mu.Unlock()
	i.leaveLocked()
	err := c.waitLocked(ctx, func() bool { return i.ctx.Err() != nil || c.conn == nil })
	if i.ctx.Err() != nil {
		return nil
	}
	i.endLocked(ErrClosed)
	if err != nil {
		return interrupted(err, true)
	}
	return nil
}

func (i *interest) endLocked(reason error) {
	if i.ctx.Err() != nil {
		return
	}
	i.cancel(reason)
	if i.timer != nil {
		i.timer.Stop()
	}
	delete(i.client.interests, i.interestKey)
	i.owner.ended(reason)
	i.client.broadcastLocked()
}
