package relay_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"relay.invalid/relay"
)

// TestResume cuts connections in the middle of frames, on a channel that has no history to fall back on.
func TestResume(t *testing.T) {
	for scheme, target := range map[string]string{"tcp": shared.stream, "ws": shared.web} {
		t.Run(scheme, func(t *testing.T) {
			ctx, name := begin(t), unique("plain.")
			p := newProxy(t, target)
			p.cutEvery.Store(15000)
			c := connect(t, scheme+"://"+p.address)
			id := c.Session().ID
			sub := ok(c.SubscribeSync(ctx, name))(t)
			provider := connect(t, shared.stream)
			var calls atomic.Int32
			ok(provider.Register(ctx, name, func(_ context.Context, r *relay.Request) (any, error) {
				calls.Add(1)
				return r.Payload, nil
			}))(t)
			onResult, results := collect[error]()
			for i := range 100 {
				go func() {
					want := fmt.Sprint(i, strings.Repeat(".", 500))
					reply, err := c.Call(ctx, name, want)
					if err == nil && text(reply) != want {
						err = errors.New("got another call's reply")
					}
					onResult(err)
				}()
			}
			publishRange(ctx, t, c, name, 1, 2000)
			expectRange(ctx, t, sub, 1, 2000)
			for range 100 {
				check(t, receive(t, results))
			}
			check(t, c.Flush(ctx))
			equal(t, calls.Load(), 100)
			equal(t, c.Session().ID == id && c.Session().Resumed, true)
		})
	}
}

func TestSilentConnectionIsReplaced(t *testing.T) {
	ctx, channel := begin(t), unique("plain.")
	p := newProxy(t, shared.stream)
	onDisconnect, reasons := collect[error]()
	c := connect(t, p.address, relay.Heartbeat(400*time.Millisecond), relay.OnDisconnect(onDisconnect),
		relay.ConnectTimeout(2*time.Second), relay.RetryConnect())
	sub := ok(c.SubscribeSync(ctx, channel))(t)
	// The server would notice the silence as well, but the proxy hides that too.
	p.swallow.Store(true)
	ok(c.Publish(ctx, channel, 1, relay.NoAck()))(t)
	for !strings.Contains(receive(t, reasons).Error(), "sent nothing") {
	}
	p.swallow.Store(false)
	p.setDown(false)
	expectRange(ctx, t, sub, 1, 1)
}

func TestIdleConnectionStaysOpen(t *testing.T) {
	ctx := begin(t)
	const heartbeat = time.Second
	c := connect(t, shared.stream, relay.Heartbeat(heartbeat))
	time.Sleep(3 * heartbeat)
	ok(c.Publish(ctx, "plain", nil))(t)
	equal(t, c.Session().Resumed, false)
}

func TestBuffersAreBoundedWhileDisconnected(t *testing.T) {
	ctx, channel := begin(t), unique("plain.")
	p := newProxy(t, shared.stream)
	c := connect(t, p.address, relay.SendBufferBytes(1000))
	sub := ok(c.SubscribeSync(ctx, channel))(t)
	p.setDown(true)
	eventually(t, func() bool { return !c.Connected() })
	notSent := func(value any, opts ...relay.MessageOption) {
		t.Helper()
		short, cancel := context.WithTimeout(ctx, 20*time.Millisecond)
		defer cancel()
		equal(t, fails(t, errOf(c.Publish(short, channel, value, opts...)), context.DeadlineExceeded).NotDone, true)
	}
	ok(c.Publish(ctx, channel, "expired", relay.NoAck(), relay.TTL(time.Millisecond)))(t)
	ok(c.Publish(ctx, channel, 1, relay.NoAck()))(t)
	notSent("withdrawn")
	notSent(make([]byte, 1000), relay.NoAck())
	p.setDown(false)
	publishRange(ctx, t, c, channel, 2, 2)
	expectRange(ctx, t, sub, 1, 2)
}

func TestReconnectTimeout(t *testing.T) {
	ctx := begin(t)
	p := newProxy(t, shared.stream)
	c := connect(t, p.address, relay.ReconnectTimeout(50*time.Millisecond))
	sub := ok(c.SubscribeSync(ctx, unique("plain.")))(t)
	p.setDown(true)
	fails(t, errOf(sub.Next(ctx)), relay.ErrUnavailable)
	fails(t, c.Err(), relay.ErrUnavailable)
}

// TestRestart kills a node, and restarts it without support for resuming.
func TestRestart(t *testing.T) {
	ctx := begin(t)
	n := newNode(t.TempDir(), nil)
	startNodes(t, n)
	p := newProxy(t, n.stream)
	c := connect(t, p.address)
	onGap, gaps := collect[string]()
	exact := ok(c.SubscribeSync(ctx, "durable.a", relay.OnGap(onGap)))(t)
	empty := ok(c.SubscribeSync(ctx, "durable.b", relay.OnGap(onGap)))(t)
	pattern := ok(c.SubscribeSync(ctx, "durable.c.*", relay.OnGap(onGap)))(t)
	memory := ok(c.SubscribeSync(ctx, "chat.a", relay.OnGap(onGap)))(t)
	plain := ok(c.SubscribeSync(ctx, "plain"))(t)
	ok(c.Register(ctx, "echo", echo))(t)
	ok(c.Register(ctx, "contested", echo))(t)
	release := make(chan struct{})
	onDelivery, deliveries := collect[*relay.Delivery]()
	ok(c.Consume(ctx, "jobs", func(_ context.Context, d *relay.Delivery) error {
		onDelivery(d)
		<-release
		return nil
	}))(t)
	ok(c.Enqueue(ctx, "jobs", 1))(t)
	receive(t, deliveries)
	subs := map[string]*relay.Subscription{"durable.a": exact, "durable.c.1": pattern, "chat.a": memory}
	for channel, sub := range subs {
		publishRange(ctx, t, c, channel, 1, 2)
		expectRange(ctx, t, sub, 1, 2)
	}

	p.swallow.Store(true)
	ok(c.Publish(ctx, "plain", "lost", relay.NoAck()))(t)
	onResult, result := collect[error]()
	go func() { onResult(errOf(c.Publish(ctx, "plain", make([]byte, 10000)))) }()
	eventually(t, func() bool { return p.swallowed.Load() > 10000 })
	p.setDown(true)
	p.swallow.Store(false)
	n.stop(syscall.SIGKILL)
	n.config["timing"].(object)["resume_window_s"] = 0
	startNodes(t, n)
	other := connect(t, n.stream)
	squatter := ok(other.Register(ctx, "contested", echo))(t)
	publishRange(ctx, t, other, "durable.a", 3, 120)
	publishRange(ctx, t, other, "durable.b", 1, 2)
	publishRange(ctx, t, other, "durable.c.1", 3, 4)
	publishRange(ctx, t, other, "chat.a", 7, 9)
	ok(c.Publish(ctx, "plain", 1, relay.NoAck()))(t)
	p.setDown(false)

	lost := fails(t, receive(t, result), relay.ErrConnectionClosed)
	equal(t, lost.Temporary && !lost.NotDone, true)
	fails(t, c.Flush(ctx), relay.ErrConnectionClosed)
	expectRange(ctx, t, plain, 1, 1)
	expectRange(ctx, t, exact, 3, 120)
	expectRange(ctx, t, empty, 1, 2)
	expectRange(ctx, t, pattern, 3, 4)
	equal(t, len(gaps), 0)
	expectRange(ctx, t, memory, 7, 9)
	equal(t, receive(t, gaps), "chat.a")
	equal(t, text(ok(other.Call(ctx, "echo", "back"))(t)), "back")
	check(t, squatter.Unregister(ctx))
	eventually(t, func() bool { return errOf(other.Call(ctx, "contested", nil)) == nil })

	// The job that was in progress is delivered again, but its handler does not run twice.
	eventually(t, func() bool { return ok(c.QueueInfo(ctx, "jobs"))(t).Leased == 1 })
	close(release)
	ok(other.Enqueue(ctx, "jobs", 2))(t)
	equal(t, text(receive(t, deliveries).Message), "2")

	// Flow control and Flush also work without the server's counts.
	for range 30 {
		ok(c.Publish(ctx, "unheard", make([]byte, 100_000), relay.NoAck()))(t)
	}
	check(t, c.Flush(ctx))
	equal(t, len(gaps), 0)
}

// TestFailover moves a session between the nodes of a cluster: after a network failure, and when a node shuts down.
func TestFailover(t *testing.T) {
	ctx := begin(t)
	var nodes []*node
	var peers []object
	for id := 1; id <= 2; id++ {
		link := freeAddress()
		peers = append(peers, object{"node": id, "address": "tcp:" + link})
		cluster := object{"node": id, "listen": endpoint(link), "peers": &peers, "secret": jwtSecret}
		nodes = append(nodes, newNode(t.TempDir(), object{"cluster": cluster}))
	}
	startNodes(t, nodes...)
	first, second := newProxy(t, nodes[0].stream), "ws://"+nodes[1].web+"/ws"
	c := connect(t, "tcp://"+freeAddress()+",tcp://"+first.address+", "+second, relay.InOrder())
	before := c.Session()
	equal(t, before.URL, "tcp://"+first.address)
	sub := ok(c.SubscribeSync(ctx, "plain"))(t)
	eventually(t, func() bool { return errOf(c.Publish(ctx, "durable.formed", nil)) == nil })

	first.setDown(true)
	publishRange(ctx, t, c, "plain", 1, 100)
	expectRange(ctx, t, sub, 1, 100)
	equal(t, c.Session().URL, second)
	equal(t, c.Session().Resumed, true)

	first.setDown(false)
	nodes[1].stop(syscall.SIGTERM)
	publishRange(ctx, t, c, "plain", 101, 200)
	expectRange(ctx, t, sub, 101, 200)
	equal(t, c.Session().Node, before.Node)
}
