package relay_test

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"relay.invalid/relay"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// ok returns a function that fails the test if err is not nil, and otherwise returns the value.
func ok[T any](value T, err error) func(*testing.T) T {
	return func(t *testing.T) T {
		t.Helper()
		check(t, err)
		return value
	}
}

func errOf[T any](_ T, err error) error { return err }

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %+v, want %+v", got, want)
	}
}

// fails checks that err matches target, and returns its details if it has any.
func fails(t *testing.T, err, target error) (details *relay.Error) {
	t.Helper()
	if !errors.Is(err, target) {
		t.Fatalf("got the error %v, want %v", err, target)
	}
	errors.As(err, &details)
	return details
}

func receive[T any](t *testing.T, from <-chan T) T {
	t.Helper()
	select {
	case value := <-from:
		return value
	case <-time.After(timeout):
		t.Fatal("nothing arrived")
		panic("unreachable")
	}
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for deadline := time.Now().Add(timeout); !condition(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("the condition never became true")
		}
	}
}

// collect returns a callback, and a channel that receives its arguments.
func collect[T any]() (func(T), chan T) {
	values := make(chan T, 10000)
	return func(value T) { values <- value }, values
}

var names atomic.Int64

// unique returns a name that no other test, and no repetition of this one, uses on the shared node.
func unique(prefix string) string { return fmt.Sprint(prefix, names.Add(1)) }

// connect connects to a URL, or over TCP to an address.
func connect(t *testing.T, url string, opts ...relay.Option) *relay.Client {
	t.Helper()
	if !strings.Contains(url, "/") {
		url = "tcp://" + url
	}
	defaults := []relay.Option{
		relay.Backoff(time.Millisecond, 20*time.Millisecond), relay.ConnectTimeout(timeout), relay.OnError(nil),
	}
	c := ok(relay.Connect(context.Background(), url, append(defaults, opts...)...))(t)
	t.Cleanup(c.Close)
	return c
}

// publishRange publishes the numbers from first to last.
func publishRange(ctx context.Context, t *testing.T, c *relay.Client, channel string, first, last int) {
	t.Helper()
	for i := first; i < last; i++ {
		ok(c.Publish(ctx, channel, i, relay.NoAck()))(t)
	}
	ok(c.Publish(ctx, channel, last))(t)
}

// expectRange checks that the next events are the numbers from first to last.
func expectRange(ctx context.Context, t *testing.T, sub *relay.Subscription, first, last int) {
	t.Helper()
	for i := first; i <= last; i++ {
		equal(t, text(ok(sub.Next(ctx))(t)), fmt.Sprint(i))
	}
}

func text(m *relay.Message) string { return string(m.Data) }

func echo(_ context.Context, r *relay.Request) (any, error) { return r.Payload, nil }
