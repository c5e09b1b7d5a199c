package relay

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"slices"
)

// CallHandler answers a call. Each call has its own goroutine, and ctx is done when the caller's deadline passes, the
// caller cancels, or the session ends.
//
// An [*Error] reaches the caller unchanged, and a [Code] as that code. But an error from one of the handler's own
// requests loses NotDone, because the handler may have done other work. Any other error becomes [ErrApplication] with
// the error's text. A panic is reported to [OnError], and becomes [ErrInternal].
//
// A registered handler also receives the pushes to its name that no [Client.HandlePush] matches, and its result is then
// discarded.
type CallHandler func(ctx context.Context, request *Request) (any, error)

// Request is an incoming call.
type Request struct {
	*Message
	client *Client
	seq    uint32
	cancel context.CancelFunc
}

// Send sends a partial result, which the caller reads with [Client.CallStream]. It blocks while the send buffer is
// full, and fails with [ErrCancelled] if the call has ended.
func (r *Request) Send(ctx context.Context, value any) error {
	o, err := newOutgoing(kindReply, "", value, nil)
	if err != nil {
		return err
	}
	o.bound, o.frame.Seq, o.frame.Flags = true, r.seq, flagMore
	c := r.client
	c.mu.Lock()
	defer c.mu.Unlock()
	if err := c.admitLocked(ctx, o); err != nil {
		return err
	}
	if c.calls[r.seq] != r {
		return rejection(ErrCancelled, "the call has ended")
	}
	c.enqueueLocked(o)
	return nil
}

// finishLocked sends the final response, unless the call has already ended.
func (r *Request) finishLocked(response *wireFrame) {
	c := r.client
	if c.calls[r.seq] != r {
		return
	}
	delete(c.calls, r.seq)
	if err := c.measureLocked(&outgoing{frame: response}); err != nil {
		response = errorFrame(r.seq, &Error{Code: ErrTooLarge, Message: "cannot send the result: " + err.Error()})
	}
	c.sendInternalLocked(response, nil)
}

// Policy determines how the providers of a procedure share its calls.
type Policy string

// The policies of the protocol.
const (
	PolicySingle       Policy = "single"
	PolicyRoundRobin   Policy = "round_robin"
	PolicyRandom       Policy = "random"
	PolicyWeighted     Policy = "weighted"
	PolicyLeastPending Policy = "least_pending"
	PolicySticky       Policy = "sticky"
	PolicyFirst        Policy = "first"
	PolicyLast         Policy = "last"
)

// RegisterOption configures a registration.
type RegisterOption func(*registerOptions)

type registerOptions struct {
	Policy      Policy   `json:"policy,omitempty"`
	Weight      int      `json:"weight,omitempty"`
	Concurrency int      `json:"concurrency,omitempty"`
	Labels      []string `json:"labels,omitempty"`
}

// Shared lets several providers register the procedure with the same policy. The default is [PolicySingle].
func Shared(policy Policy) RegisterOption { return func(o *registerOptions) { o.Policy = policy } }

// Weight sets this provider's share of the calls under [PolicyWeighted].
func Weight(weight int) RegisterOption { return func(o *registerOptions) { o.Weight = weight } }

// MaxConcurrent makes the server skip this provider while it has n calls pending.
func MaxConcurrent(n int) RegisterOption { return func(o *registerOptions) { o.Concurrency = n } }

// Labels sets the labels by which [ToLabel] selects this provider.
func Labels(labels ...string) RegisterOption {
	return func(o *registerOptions) { o.Labels = slices.Clone(labels) }
}

// Registration is a procedure that the client provides.
type Registration struct {
	*interest
	opts      registerOptions
	contested bool // whether a conflict has been reported since the last confirmation
}

// Register provides the procedures that match a name or pattern.
func (c *Client) Register(
	ctx context.Context, name string, handler CallHandler, opts ...RegisterOption,
) (*Registration, error) {
	if handler == nil {
		return nil, errors.New("relay: Register needs a handler")
	}
	r := &Registration{}
	for _, opt := range opts {
		opt(&r.opts)
	}
	r.interest = c.newInterest(r, kindUnregister, name)
	if err := r.establish(ctx, func() { c.providers.add(name, handler) }); err != nil {
		return nil, err
	}
	return r, nil
}

// Unregister stops providing the procedure. Calls that are already running are still answered.
func (r *Registration) Unregister(ctx context.Context) error { return r.leave(ctx) }

func (r *Registration) joinFrame() *wireFrame   { return jsonFrame(kindRegister, r.name, r.opts) }
func (r *Registration) joined(*wireFrame) error { r.contested = false; return nil }
func (r *Registration) ended(error)             { r.client.providers.remove(r.name) }

// recovers retries after a conflict, because the server may still attribute the name to this client's previous session.
func (r *Registration) recovers(err error) bool {
	if !errors.Is(err, ErrConflict) {
		return false
	}
	if !r.contested {
		r.client.report(fmt.Errorf("cannot restore the registration of %q yet: %w", r.name, err))
	}
	r.contested = true
	r.afterLocked(retryDelay, r.joinLocked)
	return true
}

// HandleCall answers the calls that are addressed to this user or session, and whose names match a name or pattern.
// It needs no request to the server. It replaces the pattern's previous handler, and a nil handler removes that.
func (c *Client) HandleCall(pattern string, handler CallHandler) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.callRoutes.remove(pattern)
	if handler != nil {
		c.callRoutes.add(pattern, handler)
	}
}

// handlerLocked returns the most specific handler that a call or push may run, or nil if there is none. It prefers
// registrations, which the server may not hold yet, and so cannot protect from a sender who may not call them.
func (c *Client) handlerLocked(f *wireFrame) CallHandler {
	var found []CallHandler
	if !f.Has(fieldLacksCall) {
		found = append(found, c.providers.match(f.Name)...)
	}
	if f.Kind == kindPull {
		found = append(found, c.callRoutes.match(f.Name)...)
	}
	if len(found) == 0 {
		return nil
	}
	return found[0]
}

func (c *Client) busyLocked() *Error {
	if c.runningCalls < c.opts.maxCalls {
		return nil
	}
	err := rejection(ErrLimit, "the provider is handling %d calls, which is its limit (MaxCalls)", c.runningCalls)
	err.Temporary = true
	return err
}

func (c *Client) callLocked(f *wireFrame) {
	handler, refusal := c.handlerLocked(f), c.busyLocked()
	if handler == nil {
		refusal = rejection(ErrNoProvider, "this client does not provide %s", f.Name)
		refusal.Temporary = true
	}
	if refusal != nil {
		c.sendInternalLocked(errorFrame(f.Seq, refusal), nil)
		return
	}
	request := &Request{Message: newMessage(f), client: c, seq: f.Seq}
	var ctx context.Context
	if f.Has(fieldDeadlineMS) {
		ctx, request.cancel = context.WithTimeout(c.ctx, fromMillis(f.Uint(fieldDeadlineMS)))
	} else {
		ctx, request.cancel = context.WithCancel(c.ctx)
	}
	c.calls[f.Seq] = request
	c.runningCalls++
	c.workLocked(func() {
		defer request.cancel()
		// This response remains if the handler does not return.
		response := errorFrame(f.Seq, &Error{Code: ErrInternal, Message: "the provider failed"})
		defer func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.runningCalls--
			request.finishLocked(response)
		}()
		defer c.reportPanic(f.Name)
		value, err := handler(ctx, request)
		response = responseFrame(f.Seq, value, err)
	})
}

// notifyProviderLocked runs a call handler for a push.
func (c *Client) notifyProviderLocked(handler CallHandler, f *wireFrame) {
	if err := c.busyLocked(); err != nil {
		c.report(fmt.Errorf("dropped the push %q: %w", f.Name, err))
		return
	}
	c.runningCalls++
	c.workLocked(func() {
		defer func() {
			c.mu.Lock()
			defer c.mu.Unlock()
			c.runningCalls--
		}()
		defer c.reportPanic(f.Name)
		if _, err := handler(c.ctx, &Request{Message: newMessage(f), client: c}); err != nil {
			c.report(fmt.Errorf("the handler of the push %q failed: %w", f.Name, err))
		}
	})
}

// reportPanic recovers from a panic in a call handler, as net/http does. It must be deferred directly.
func (c *Client) reportPanic(name string) {
	if value := recover(); value != nil {
		c.report(fmt.Errorf("the handler of %q panicked: %v\n%s", name, value, debug.Stack()))
	}
}

// responseFrame converts what a handler returned.
func responseFrame(seq uint32, value any, err error) *wireFrame {
	if err == nil {
		body, err := encode(value)
		if err != nil {
			return errorFrame(seq, wrap(ErrInternal, err))
		}
		return &wireFrame{Kind: kindReply, Seq: seq, Codec: uint8(body.Codec), Body: body.Data}
	}
	failed := wrap(ErrApplication, err)
	switch {
	case errors.As(err, &failed), errors.As(err, &failed.Code):
	case errors.Is(err, context.DeadlineExceeded):
		failed.Code, failed.Temporary = ErrDeadline, true
	}
	response := *failed
	response.NotDone = failed.NotDone && !isClientError(failed)
	return errorFrame(seq, &response)
}
