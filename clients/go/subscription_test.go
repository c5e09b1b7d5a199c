package relay_test

import (
	"context"
	"encoding/json"
	"testing"

	"relay.invalid/relay"
)

func TestValues(t *testing.T) {
	ctx, channel := begin(t), unique("plain.")
	c := connect(t, shared.stream, relay.User("ann"), relay.Device(channel))
	sub := ok(c.SubscribeSync(ctx, channel))(t)
	metadata := map[string]string{"b": "2", "a": "1"}
	for _, example := range []struct {
		value any
		codec relay.Codec
		data  string
	}{
		{nil, relay.CodecRaw, ""},
		{[]byte{0, 255}, relay.CodecRaw, "\x00\xff"},
		{"héllo", relay.CodecText, "héllo"},
		{object{"n": 1}, relay.CodecJSON, `{"n":1}`},
		{json.RawMessage(`[1]`), relay.CodecJSON, `[1]`},
		{relay.Payload{Codec: relay.CodecMsgpack, Data: []byte{1}}, relay.CodecMsgpack, "\x01"},
	} {
		ok(c.Publish(ctx, channel, example.value, relay.Metadata(metadata)))(t)
		m := ok(sub.Next(ctx))(t)
		equal(t, m.Codec, example.codec)
		equal(t, text(m), example.data)
		equal(t, m.Metadata, metadata)
		equal(t, m.From, relay.Sender{User: "ann", Device: channel, Session: c.Session().ID})
	}
}

func TestOverlappingSubscriptions(t *testing.T) {
	ctx, base := begin(t), unique("chat.")
	c := connect(t, shared.stream)
	all := ok(c.SubscribeSync(ctx, base+".**"))(t)
	red := ok(c.SubscribeSync(ctx, base+".*", relay.MatchTags(map[string]string{"color": "red"})))(t)
	fails(t, errOf(c.SubscribeSync(ctx, base+".*")), relay.ErrConflict)
	publishRange(ctx, t, c, base+".a", 1, 3)
	replay := ok(c.SubscribeSync(ctx, base+".a", relay.Last(2)))(t)
	ok(c.Publish(ctx, base+".a", 4, relay.Tags(map[string]string{"color": "red"})))(t)
	expectRange(ctx, t, all, 1, 4)
	expectRange(ctx, t, replay, 2, 4)
	expectRange(ctx, t, red, 4, 4)

	check(t, all.Unsubscribe(ctx))
	fails(t, errOf(all.Next(ctx)), relay.ErrClosed)
	equal(t, ok(c.Publish(ctx, base+".a.b", nil))(t).Reached, 0)
	ok(c.SubscribeSync(ctx, base+".**"))(t)
}

func TestSharedSubscription(t *testing.T) {
	ctx, channel := begin(t), unique("chat.")
	handler, events := collect[*relay.Message]()
	for range 2 {
		ok(connect(t, shared.stream).Subscribe(ctx, "$group.workers."+channel, handler))(t)
	}
	publishRange(ctx, t, connect(t, shared.stream), channel, 1, 20)
	seen := map[string]bool{}
	for range 20 {
		seen[text(receive(t, events))] = true
	}
	equal(t, len(seen), 20)
}

func TestOverlappingPatternDoesNotLiftMaxRate(t *testing.T) {
	ctx, base := begin(t), unique("chat.")
	c := connect(t, shared.stream)
	sub := ok(c.SubscribeSync(ctx, base+".a", relay.MaxRate(2, true)))(t)
	ok(c.SubscribeSync(ctx, base+".*"))(t)
	for i := 1; i <= 500; i++ {
		ok(c.Publish(ctx, base+".a", i, relay.NoAck()))(t)
	}
	skipped := 499
	for text(ok(sub.Next(ctx))(t)) != "500" {
		skipped--
	}
	equal(t, skipped > 0, true)
}

func TestMaxRateDeliversTheLatest(t *testing.T) {
	ctx, channel := begin(t), unique("chat.")
	c := connect(t, shared.stream)
	sub := ok(c.SubscribeSync(ctx, channel, relay.MaxRate(2, true)))(t)
	for i := 1; i <= 500; i++ {
		ok(c.Publish(ctx, channel, i, relay.Conflate("price"), relay.NoAck()))(t)
	}
	skipped := 499
	for text(ok(sub.Next(ctx))(t)) != "500" {
		skipped--
	}
	equal(t, skipped > 0, true)
}

func TestRetainedAndOwnMessages(t *testing.T) {
	ctx, channel := begin(t), unique("chat.")
	c, other := connect(t, shared.stream), connect(t, shared.stream)
	ok(other.Publish(ctx, channel, 0, relay.Retain()))(t)
	sub := ok(c.SubscribeSync(ctx, channel, relay.WithRetained()))(t)
	equal(t, ok(sub.Next(ctx))(t).Retained, true)
	ok(c.Publish(ctx, channel, "own", relay.NoEcho()))(t)
	ok(other.Publish(ctx, channel, 1, relay.Retain()))(t)
	ok(c.Publish(ctx, channel, "own", relay.NoEcho(), relay.NoAck()))(t)
	publishRange(ctx, t, c, channel, 2, 2)
	expectRange(ctx, t, sub, 1, 2)

	skipping := ok(other.SubscribeSync(ctx, channel, relay.SkipOwn()))(t)
	ok(other.Publish(ctx, channel, "own"))(t)
	publishRange(ctx, t, c, channel, 3, 3)
	expectRange(ctx, t, skipping, 3, 3)
}

func TestChannelWithoutEcho(t *testing.T) {
	ctx, channel := begin(t), unique("mute.")
	c := connect(t, shared.stream)
	sub := ok(c.SubscribeSync(ctx, channel))(t)
	ok(c.Publish(ctx, channel, "own"))(t)
	publishRange(ctx, t, connect(t, shared.stream), channel, 1, 1)
	expectRange(ctx, t, sub, 1, 1)
}

func TestHistory(t *testing.T) {
	ctx, channel := begin(t), unique("chat.")
	c := connect(t, shared.stream)
	publishRange(ctx, t, c, channel, 1, 5)
	var pages []string
	for query := (&relay.HistoryQuery{Backwards: true, Limit: 2}); query != nil; {
		page, joined := ok(c.History(ctx, channel, *query))(t), ""
		for _, m := range page.Messages {
			joined += text(m)
		}
		pages, query = append(pages, joined), page.Next
	}
	equal(t, pages, []string{"54", "32", "1"})

	var messages []*relay.Message
	for m, err := range c.HistoryAll(ctx, channel, relay.HistoryQuery{After: 1, Limit: 3}) {
		messages = append(messages, ok(m, err)(t))
	}
	equal(t, len(messages), 4)
	equal(t, messages[0].Time.IsZero(), false)
	fails(t, errOf(c.History(ctx, channel, relay.HistoryQuery{Epoch: "other"})), relay.ErrGone)
	fails(t, errOf(c.History(ctx, "plain", relay.HistoryQuery{})), relay.ErrUnsupported)

	sub := ok(c.SubscribeSync(ctx, channel, relay.Since(messages[1].Position)))(t)
	equal(t, sub.Recovered(), true)
	expectRange(ctx, t, sub, 4, 5)
	check(t, sub.Unsubscribe(ctx))
	sub = ok(c.SubscribeSync(ctx, channel, relay.Since(relay.Position{Offset: 1, Epoch: "other"})))(t)
	equal(t, sub.Recovered(), false)
	equal(t, sub.Start().Offset, 5)

	first := ok(c.Publish(ctx, channel, 6, relay.IdempotencyKey("six")))(t)
	second := ok(c.Publish(ctx, channel, 6, relay.IdempotencyKey("six")))(t)
	equal(t, second.Repeated && second.Position == first.Position, true)
}

func TestSlowConsumerCatchesUpFromHistory(t *testing.T) {
	ctx, channel := begin(t), unique("chat.")
	onError, errs := collect[error]()
	c := connect(t, shared.stream, relay.OnError(onError))
	sub := ok(c.SubscribeSync(ctx, channel, relay.BufferLimits(5, 1<<20)))(t)
	publishRange(ctx, t, c, channel, 1, 200)
	fails(t, receive(t, errs), relay.ErrSlowConsumer)
	eventually(t, func() bool { return sub.Dropped() == 195 })
	expectRange(ctx, t, sub, 1, 55)

	cancelled, cancel := context.WithCancel(ctx)
	cancel()
	fails(t, errOf(sub.Next(cancelled)), context.Canceled)
	publishRange(ctx, t, c, channel, 201, 203)
	expectRange(ctx, t, sub, 56, 203)
	publishRange(ctx, t, c, channel, 204, 204)
	expectRange(ctx, t, sub, 204, 204)
	equal(t, len(errs), 0)
}

func TestTrimmedHistoryIsReportedAsAGap(t *testing.T) {
	ctx, channel := begin(t), unique("short.")
	c := connect(t, shared.stream)
	onGap, gaps := collect[string]()
	sub := ok(c.SubscribeSync(ctx, channel, relay.BufferLimits(1, 1<<20), relay.OnGap(onGap)))(t)
	publishRange(ctx, t, c, channel, 1, 10)
	eventually(t, func() bool { return sub.Dropped() == 9 })
	expectRange(ctx, t, sub, 1, 1)
	equal(t, len(gaps), 0)
	expectRange(ctx, t, sub, 8, 10)
	equal(t, len(gaps), 1)
}

func TestPresence(t *testing.T) {
	ctx, base, bob := begin(t), unique("plain."), unique("bob")
	channel := base + ".room"
	ann := connect(t, shared.stream, relay.User("ann"))
	watch := func(name string) chan relay.PresenceEvent {
		callback, events := collect[relay.PresenceEvent]()
		ok(ann.Subscribe(ctx, name, nil, relay.OnPresence(callback)))(t)
		return events
	}
	rooms, room, user := watch(base+".*"), watch(channel), watch("$user."+bob)
	equal(t, receive(t, rooms), relay.PresenceEvent{Kind: relay.Occupied, Channel: channel})
	listed := receive(t, room)
	equal(t, listed.Kind == relay.Listed && listed.Members[0].User == "ann", true)
	equal(t, receive(t, user).Kind, relay.Vacated)

	c := connect(t, shared.stream, relay.User(bob))
	equal(t, receive(t, user).Kind, relay.Occupied)
	ok(c.SubscribeSync(ctx, channel, relay.AsMember("guest", object{"mood": "fine"})))(t)
	joined := receive(t, room)
	equal(t, joined.Kind, relay.Joined)
	member := joined.Members[0]
	equal(t, []string{member.User, member.Role, string(member.Info)}, []string{bob, "guest", `{"mood":"fine"}`})
	equal(t, len(ok(ann.Presence(ctx, channel))(t).Members), 2)
	equal(t, ok(ann.UserPresence(ctx, bob))(t), relay.UserPresence{Online: true, Sessions: 1})

	c.Close()
	left := receive(t, room)
	equal(t, left.Kind == relay.Left && left.Members[0].ID == member.ID, true)
	equal(t, receive(t, user).Kind, relay.Vacated)
	equal(t, len(rooms), 0)
}

func TestPatternMembers(t *testing.T) {
	ctx, base := begin(t), unique("plain.")
	channel := base + ".room"
	watch := func(opts ...relay.SubscribeOption) chan relay.PresenceEvent {
		callback, events := collect[relay.PresenceEvent]()
		ok(connect(t, shared.stream).Subscribe(ctx, base+".*", nil, append(opts, relay.OnPresence(callback))...))(t)
		return events
	}
	expect := func(events chan relay.PresenceEvent, kinds ...relay.PresenceKind) {
		t.Helper()
		for _, kind := range kinds {
			event := receive(t, events)
			equal(t, event.Kind, kind)
			equal(t, event.Channel, channel)
		}
	}
	plain := watch()
	members := watch(relay.WithPatternMembers())
	updates := watch(relay.WithPatternMembers(), relay.WithUpdates())

	sub := ok(connect(t, shared.stream).SubscribeSync(ctx, channel))(t)
	check(t, sub.SetInfo(ctx, "away"))
	check(t, sub.Unsubscribe(ctx))

	expect(plain, relay.Occupied, relay.Vacated)
	expect(members, relay.Occupied, relay.Joined, relay.Left, relay.Vacated)
	expect(updates, relay.Occupied, relay.Joined, relay.Updated, relay.Left, relay.Vacated)
}

func TestPush(t *testing.T) {
	ctx, user, procedure := begin(t), unique("bob"), unique("notify.")
	onUnhandled, unhandled := collect[*relay.Message]()
	sender, c := connect(t, shared.stream), connect(t, shared.stream, relay.User(user), relay.OnUnhandled(onUnhandled))
	handler, pushes := collect[*relay.Message]()
	listener := ok(c.HandlePush("mail.*", handler))(t)
	equal(t, ok(sender.Push(ctx, "mail.new", 1, relay.ToUser(user)))(t).Reached, 1)
	equal(t, receive(t, pushes).Name, "mail.new")
	check(t, listener.Unsubscribe(ctx))
	ok(sender.Push(ctx, "mail.new", 2, relay.ToSession(c.Session().ID)))(t)
	equal(t, text(receive(t, unhandled)), "2")

	ok(c.Register(ctx, procedure, func(_ context.Context, r *relay.Request) (any, error) {
		handler(r.Message)
		return nil, nil
	}))(t)
	ok(sender.Push(ctx, procedure, 3))(t)
	equal(t, text(receive(t, pushes)), "3")

	ok(sender.Push(ctx, "mail.stored", 4, relay.ToUser(user), relay.Durable()))(t)
	ok(c.Consume(ctx, relay.Inbox, func(_ context.Context, d *relay.Delivery) error {
		handler(d.Message)
		return nil
	}))(t)
	equal(t, receive(t, pushes).Name, "mail.stored")
}
