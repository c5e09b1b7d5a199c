package relay_test

import (
	"context"
	"errors"
	"log"
	"strings"
	"testing"

	"relay.invalid/relay"
)

// The tests of faults are in relay/test/interop/client/test_view_clients.py, which runs them for a page too.

func TestViewHasTheLastValues(t *testing.T) {
	ctx := begin(t)
	c, channel := connect(t, shared.stream), unique("view")
	ok(c.Publish(ctx, channel, "open", relay.Retain()))(t)
	view := ok(c.LastValuesView(ctx, channel, nil))(t)
	m, found := view.Get(channel)
	equal(t, found && m.Retained && view.IsCurrent(), true)
	equal(t, text(m), "open")

	before := view.Values()
	ok(c.Publish(ctx, channel, nil, relay.Retain()))(t)
	eventually(t, func() bool { return view.Len() == 0 })
	equal(t, len(before), 1)
}

func TestEmptyViewWithoutARuleWarnsOnce(t *testing.T) {
	ctx := t.Context() // begin would let other tests log at the same time.
	c := connect(t, shared.stream)
	var output strings.Builder
	defer log.SetOutput(log.Writer())
	log.SetOutput(&output)
	for range 2 {
		ok(c.LastValuesView(ctx, unique("view"), nil))(t).Close()
	}
	equal(t, strings.Count(output.String(), "retained: true"), 1)
}

func TestViewCanCloseItselfInItsCallback(t *testing.T) {
	ctx := begin(t)
	c, channel := connect(t, shared.stream), unique("view")
	ok(c.Publish(ctx, channel, "open", relay.Retain()))(t)
	view := ok(c.LastValuesView(ctx, channel, func(view *relay.LastValuesView, _ []string) { view.Close() }))(t)
	receive(t, view.Done())
	fails(t, view.Err(), relay.ErrClosed)
	equal(t, view.Len(), 1)
	equal(t, view.IsCurrent(), false)
}

func TestDrainClosesViewsWithoutCallingBack(t *testing.T) {
	ctx := begin(t)
	c := connect(t, shared.stream)
	add, calls := collect[[]string]()
	view := ok(c.LastValuesView(ctx, unique("view"), func(_ *relay.LastValuesView, changed []string) { add(changed) }))(t)
	receive(t, calls)
	check(t, c.Drain(ctx))
	fails(t, view.Err(), relay.ErrClosed)
	equal(t, len(calls), 0)
}

func TestClosedViewFreesItsPlaceOnTheNode(t *testing.T) {
	ctx := begin(t)
	n := newNode(t.TempDir(), object{"limits": object{"subscriptions_max": 1}})
	startNodes(t, n)
	c := connect(t, n.stream)
	first := ok(c.LastValuesView(ctx, "first", nil))(t)
	fails(t, errOf(c.LastValuesView(ctx, "second", nil)), relay.ErrLimit)
	first.Close()
	eventually(t, func() bool { return errOf(c.LastValuesView(ctx, "second", nil)) == nil })
}

func TestViewThatCannotOpenSaysWhy(t *testing.T) {
	ctx := begin(t)
	c := connect(t, shared.stream)
	fails(t, errOf(c.LastValuesView(ctx, "", nil)), relay.ErrBadName)
	refuse := func(context.Context) (string, error) { return "", relay.ErrDenied }
	fails(t, errOf(c.LastValuesView(ctx, "a", nil, relay.ViewTokenFunc(refuse))), relay.ErrDenied)

	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	attempts := 0
	fail := func(context.Context) (string, error) {
		if attempts++; attempts == 2 {
			cancel()
		}
		return "", errors.New("the database is down")
	}
	err := fails(t, errOf(c.LastValuesView(ctx, "a", nil, relay.ViewTokenFunc(fail))), relay.ErrCancelled)
	equal(t, strings.Contains(err.Message, "the database is down"), true)
}
