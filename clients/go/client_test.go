package relay_test

import (
	"context"
	"errors"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"relay.invalid/relay"
)

func TestTransports(t *testing.T) {
	for name, url := range map[string]string{
		"tcp": "tcp://" + shared.stream, "tls": "tls://" + shared.secureStream, "unix": "unix:" + shared.socket,
		"ws": "ws://" + shared.web, "wss": "wss://" + shared.secureWeb + "/ws",
	} {
		t.Run(name, func(t *testing.T) {
			ctx, channel := begin(t), unique("plain.")
			c := connect(t, url, relay.TLSConfig(sharedTLS))
			sub := ok(c.SubscribeSync(ctx, channel))(t)
			large := strings.Repeat("x", 500_000)
			for range 3 { // more than the send window and the server's resume buffer
				equal(t, ok(c.Publish(ctx, channel, large))(t).Reached, 1)
				equal(t, text(ok(sub.Next(ctx))(t)) == large, true)
			}
		})
	}
}

func TestConnectErrors(t *testing.T) {
	ctx := begin(t)
	for url, want := range map[string]string{
		"":                             "must begin with",
		"localhost:8000":               "must begin with",
		"tcp://":                       "host is missing",
		"tcp://127.0.0.1:port":         "invalid port",
		"tcp://127.0.0.1/ws":           "has no path",
		"tcp://ann:hush@127.0.0.1":     "must not contain credentials",
		"tcp://127.0.0.1?key=hush":     "use tls://",
		"tcp://" + freeAddress():       "refused",
		"tls://" + shared.secureStream: "certificate",
		"wss://" + shared.secureWeb:    "certificate",
		"ws://" + shared.web + "/no":   "404",
	} {
		_, err := relay.Connect(ctx, url)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "hush") {
			t.Errorf("%q: got %v, want %q", url, err, want)
		}
	}
	fails(t, errOf(relay.Connect(ctx, "tcp://"+shared.stream, relay.Token("wrong"))), relay.ErrUnauthenticated)

	silent := ok(net.Listen("tcp", "127.0.0.1:0"))(t)
	defer silent.Close()
	for _, scheme := range []string{"tcp://", "tls://", "ws://"} {
		short, cancel := context.WithTimeout(ctx, 50*time.Millisecond)
		err := errOf(relay.Connect(short, scheme+silent.Addr().String(), relay.RetryConnect()))
		cancel()
		fails(t, err, relay.ErrUnavailable)
		fails(t, err, context.DeadlineExceeded)
	}
}

func TestInvalidMessagesLeaveTheConnectionAlone(t *testing.T) {
	ctx := begin(t)
	onError, errs := collect[error]()
	c := connect(t, shared.stream, relay.OnError(onError))
	fails(t, errOf(c.Publish(ctx, strings.Repeat("n", 256), nil)), relay.ErrBadName)
	fails(t, errOf(c.Publish(ctx, "a", make(chan int))), relay.ErrBadBody)
	fails(t, errOf(c.Publish(ctx, "a", nil, relay.Metadata(map[string]string{"": "x"}))), relay.ErrBadBody)
	equal(t, fails(t, errOf(c.Publish(ctx, "a", make([]byte, 2<<20))), relay.ErrTooLarge).NotDone, true)
	fails(t, errOf(c.SubscribeSync(ctx, "\xff")), relay.ErrBadName)
	fails(t, errOf(c.SubscribeSync(ctx, "")), relay.ErrBadName)
	ok(c.Publish(ctx, "a\n", nil, relay.NoAck()))(t)
	fails(t, receive(t, errs), relay.ErrBadName)
	check(t, c.Flush(ctx))
	equal(t, c.Session().Resumed, false)
}

func TestClose(t *testing.T) {
	ctx, name := begin(t), unique("close.")
	c, other := connect(t, shared.stream), connect(t, shared.stream)
	started := make(chan struct{})
	ok(other.Register(ctx, name, func(ctx context.Context, _ *relay.Request) (any, error) {
		close(started)
		<-ctx.Done()
		return nil, ctx.Err()
	}))(t)
	sub := ok(c.SubscribeSync(ctx, name))(t)
	onResult, result := collect[error]()
	go func() { onResult(errOf(c.Call(ctx, name, nil))) }()
	receive(t, started)
	ok(c.Subscribe(ctx, name+".stop", func(*relay.Message) { c.Close() }))(t)
	ok(other.Publish(ctx, name+".stop", nil))(t)

	equal(t, fails(t, receive(t, result), relay.ErrClosed).NotDone, false)
	fails(t, errOf(sub.Next(ctx)), relay.ErrClosed)
	equal(t, fails(t, errOf(c.Publish(ctx, name, nil)), relay.ErrClosed).NotDone, true)
	c.Close()
	// Without the goodbye, the server would keep the session as a member.
	equal(t, ok(other.Presence(ctx, name))(t).Count, 0)
}

func TestDrainFinishesWork(t *testing.T) {
	ctx, name := begin(t), unique("drain.")
	c, other := connect(t, shared.stream), connect(t, shared.stream)
	release := make(chan struct{})
	onStart, started := collect[bool]()
	block := func() { onStart(true); <-release }
	var handled atomic.Int32
	ok(c.Subscribe(ctx, name, func(*relay.Message) { <-release; handled.Add(1) }))(t)
	registration := ok(c.Register(ctx, name, func(context.Context, *relay.Request) (any, error) {
		block()
		return "late", nil
	}))(t)
	ok(c.Consume(ctx, name, func(context.Context, *relay.Delivery) error { block(); return nil }))(t)
	publishRange(ctx, t, other, name, 1, 5)
	ok(other.Enqueue(ctx, name, nil))(t)
	onResult, results := collect[error]()
	go func() { onResult(errOf(other.Call(ctx, name, nil))) }()
	receive(t, started)
	receive(t, started)

	go func() { onResult(c.Drain(ctx)) }()
	receive(t, registration.Done())
	close(release)
	check(t, errors.Join(receive(t, results), receive(t, results)))
	equal(t, handled.Load(), 5)
	equal(t, ok(other.QueueInfo(ctx, name))(t).Waiting, 0)
	fails(t, c.Err(), relay.ErrClosed)
}

func TestTokenIsRefreshedWithoutReconnecting(t *testing.T) {
	ctx, user := begin(t), unique("ann")
	var tokens atomic.Int32
	onConnect, sessions := collect[relay.Session]()
	c := connect(t, shared.stream, relay.OnConnect(onConnect), relay.TokenFunc(func(context.Context) (string, error) {
		tokens.Add(1)
		return sign(4*time.Second, object{"sub": user}), nil
	}))
	began := time.Now()
	// This client's token outlasts the other's first two.
	fixed := connect(t, shared.stream, relay.Token(sign(7*time.Second, object{"sub": user})))
	receive(t, fixed.Done())
	fails(t, fixed.Err(), relay.ErrExpired)
	var closed *relay.CloseError
	equal(t, errors.As(fixed.Err(), &closed) && closed.Reason == "expired", true)

	ok(c.Publish(ctx, "plain", nil))(t)
	// The server asks again after each refresh, because these tokens are so short-lived.
	if n := tokens.Load(); n < 3 || float64(n) > 2+time.Since(began).Seconds() {
		t.Errorf("the client used %d tokens", n)
	}
	equal(t, receive(t, sessions).User, user)
	equal(t, len(sessions), 0)
}

func TestRejectedTokenIsReplacedOnce(t *testing.T) {
	ctx := begin(t)
	source := func(token string) relay.Option {
		return relay.TokenFunc(func(context.Context) (string, error) { return token, nil })
	}
	c := connect(t, shared.stream, relay.Token("stale"), source(sign(time.Hour, object{"sub": "bob"})))
	equal(t, c.Session().User, "bob")
	err := errOf(relay.Connect(ctx, "tcp://"+shared.stream, source("wrong"), relay.RetryConnect()))
	fails(t, err, relay.ErrUnauthenticated)
}

func TestSubscriptionTokens(t *testing.T) {
	ctx, user := begin(t), unique("ann")
	renewed, late, fixed, refused := unique("chat."), unique("chat."), unique("chat."), unique("chat.")
	token := func(channel string, lifetime time.Duration) string {
		return sign(lifetime, object{"sub": user, "channel": channel})
	}
	// source issues a short-lived token first, and calls then before it issues the next.
	source := func(channel string, then func() error) relay.SubscribeOption {
		first := true
		return relay.SubscriptionTokenFunc(func(context.Context) (string, error) {
			if first {
				first = false
				return token(channel, 3*time.Second), nil
			}
			return token(channel, time.Hour), then()
		})
	}
	other := connect(t, shared.stream)
	c := connect(t, shared.stream, relay.Token(sign(time.Hour, object{"sub": user, "permissions": object{}})))
	fails(t, errOf(c.SubscribeSync(ctx, renewed)), relay.ErrDenied)

	backEndUp := make(chan struct{})
	renewedSub := ok(c.SubscribeSync(ctx, renewed, source(renewed, func() error { return nil })))(t)
	lateSub := ok(c.SubscribeSync(ctx, late, source(late, func() error { <-backEndUp; return nil })))(t)
	refusedSub := ok(c.SubscribeSync(ctx, refused, source(refused, func() error { return relay.ErrDenied })))(t)
	fixedSub := ok(c.SubscribeSync(ctx, fixed, relay.SubscriptionToken(token(fixed, 3*time.Second))))(t)

	fails(t, errOf(fixedSub.Next(ctx)), relay.ErrExpired)
	fails(t, errOf(refusedSub.Next(ctx)), relay.ErrDenied)
	publishRange(ctx, t, other, renewed, 1, 1)
	expectRange(ctx, t, renewedSub, 1, 1)

	eventually(t, func() bool { return ok(other.Presence(ctx, late))(t).Count == 0 })
	publishRange(ctx, t, other, late, 1, 3)
	close(backEndUp)
	expectRange(ctx, t, lateSub, 1, 3)
}
