package relay_test

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"relay.invalid/relay"
)

func TestCallRouting(t *testing.T) {
	ctx, base := begin(t), unique("calc")
	caller, provider := connect(t, shared.stream), connect(t, "ws://"+shared.web)
	var last *relay.Registration
	for _, pattern := range []string{".**", ".*", ".add"} {
		last = ok(provider.Register(ctx, base+pattern, func(context.Context, *relay.Request) (any, error) {
			return pattern, nil
		}))(t)
	}
	for name, want := range map[string]string{".add": ".add", ".sub": ".*", ".a.b": ".**"} {
		equal(t, text(ok(caller.Call(ctx, base+name, nil))(t)), want)
	}
	fails(t, errOf(caller.Register(ctx, base+".add", echo)), relay.ErrConflict)
	check(t, last.Unregister(ctx))
	equal(t, text(ok(caller.Call(ctx, base+".add", nil))(t)), ".*")

	toCaller := relay.ToSession(caller.Session().ID)
	fails(t, errOf(provider.Call(ctx, "ping", nil, toCaller)), relay.ErrNoProvider)
	caller.HandleCall("ping", echo)
	equal(t, text(ok(provider.Call(ctx, "ping", "pong", toCaller))(t)), "pong")
}

func TestLabelsSelectProviders(t *testing.T) {
	ctx, name := begin(t), unique("calc.")
	for _, label := range []string{"old", "new"} {
		answer := func(context.Context, *relay.Request) (any, error) { return label, nil }
		ok(connect(t, shared.stream).Register(ctx, name, answer,
			relay.Shared(relay.PolicyWeighted), relay.Weight(2), relay.MaxConcurrent(5), relay.Labels(label)))(t)
	}
	caller := connect(t, shared.stream, relay.MaxPending(1))
	for _, label := range []string{"new", "new", "old", "old"} {
		equal(t, text(ok(caller.Call(ctx, name, nil, relay.ToLabel(label)))(t)), label)
	}
}

func TestCallErrors(t *testing.T) {
	ctx, name := begin(t), unique("fail.")
	c := connect(t, shared.stream)
	custom := &relay.Error{Code: 1042, Message: "sold out", Temporary: true, NotDone: true, Data: []byte(`{"left":0}`)}
	ok(c.Register(ctx, name, func(_ context.Context, r *relay.Request) (any, error) {
		switch text(r.Message) {
		case "custom":
			return nil, fmt.Errorf("wrapped: %w", custom)
		case "code":
			return nil, fmt.Errorf("no such order: %w", relay.ErrNotFound)
		case "large":
			return make([]byte, 2<<20), nil
		}
		return nil, errors.New("plain")
	}))(t)
	equal(t, fails(t, errOf(c.Call(ctx, name, "custom")), relay.Code(1042)), custom)
	fails(t, errOf(c.Call(ctx, name, "code")), relay.ErrNotFound)
	fails(t, errOf(c.Call(ctx, name, "large")), relay.ErrTooLarge)
	equal(t, fails(t, errOf(c.Call(ctx, name, nil)), relay.ErrApplication).Message, "plain")
	missing := fails(t, errOf(c.Call(ctx, name+".missing", nil)), relay.ErrNoProvider)
	equal(t, missing.Temporary && missing.NotDone, true)
}

func TestCancellationReachesTheProvider(t *testing.T) {
	ctx, name := begin(t), unique("slow.")
	caller, provider := connect(t, shared.stream), connect(t, shared.stream, relay.MaxCalls(1))
	onCall, calls := collect[context.Context]()
	ok(provider.Register(ctx, name, func(ctx context.Context, _ *relay.Request) (any, error) {
		onCall(ctx)
		<-ctx.Done()
		return nil, ctx.Err()
	}))(t)
	cancellable, cancel := context.WithCancel(ctx)
	onResult, result := collect[error]()
	go func() { onResult(errOf(caller.Call(cancellable, name, nil))) }()
	handlerCtx := receive(t, calls)
	_, hasDeadline := handlerCtx.Deadline()
	equal(t, hasDeadline, true)
	equal(t, fails(t, errOf(caller.Call(ctx, name, nil)), relay.ErrLimit).Temporary, true)
	cancel()
	fails(t, receive(t, result), context.Canceled)
	receive(t, handlerCtx.Done())

	caller.HandleCall("hang", func(ctx context.Context, _ *relay.Request) (any, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	})
	impatient := connect(t, shared.stream, relay.RequestTimeout(50*time.Millisecond))
	err := errOf(impatient.Call(context.Background(), "hang", nil, relay.ToSession(caller.Session().ID)))
	fails(t, err, context.DeadlineExceeded)
	fails(t, err, relay.ErrDeadline)
}

func TestCallStream(t *testing.T) {
	ctx, name := begin(t), unique("count.")
	c := connect(t, shared.stream)
	cancelled := make(chan struct{})
	ok(c.Register(ctx, name, func(ctx context.Context, r *relay.Request) (any, error) {
		err := errors.Join(r.Send(ctx, 1), r.Send(ctx, 2))
		if text(r.Message) == "endless" {
			<-ctx.Done()
			close(cancelled)
		}
		return r.Payload, err
	}))(t)
	var results string
	for m, err := range c.CallStream(ctx, name, 3) {
		results += text(ok(m, err)(t))
	}
	equal(t, results, "123")
	equal(t, text(ok(c.Call(ctx, name, nil))(t)), "2")
	for range c.CallStream(ctx, name, "endless") {
		break
	}
	receive(t, cancelled)
}
