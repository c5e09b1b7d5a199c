package relay_test

import (
	"context"
	"fmt"
	"testing"

	"relay.invalid/relay"
)

// namingPlugin calls each guest to ask who it is, and assigns that name to its session. It repeats the call until the
// guest has a handler for it.
const namingPlugin = `
from contextlib import suppress

from relay.core.sessions import bind_notices
from relay.errors import NoProvider
from relay.wire import kinds
from relay.wire.message import Message

bind_notices.HOOK_WAIT_S = 600  # A busy machine must not end the wait.

class Naming:
    name = "naming"

    def start(self, node):
        self.node = node

    async def session_started(self, session):
        while not session.user:
            with suppress(NoProvider):
                reply = await self.node.call_session(session, Message(kinds.PULL, "who"), None)
                self.node.bind(session, reply.body.decode())
`

func TestUnsentMessagesKeepTheirAssignedUser(t *testing.T) {
	ctx := begin(t)
	n := newNode(t.TempDir(), object{
		"handlers": object{"plugins": []string{"naming:Naming"}},
		"timing":   object{"resume_window_s": 0},
	})
	n.write("naming.py", []byte(namingPlugin))
	startNodes(t, n)
	observer := connect(t, n.stream, relay.User("observer"))

	for nextUser, want := range map[string][]string{"ann": {"ann: unsent", "ann: later"}, "bob": {"bob: later"}} {
		t.Run(nextUser, func(t *testing.T) {
			channel := unique("news.")
			sub := ok(observer.SubscribeSync(ctx, channel))(t)
			next := func() string {
				m := ok(sub.Next(ctx))(t)
				return fmt.Sprintf("%s: %s", m.From.User, text(m))
			}
			p := newProxy(t, n.stream)
			c := connect(t, p.address)
			answers := make(chan string, 1)
			c.HandleCall("who", func(context.Context, *relay.Request) (any, error) { return <-answers, nil })
			answers <- "ann"
			eventually(t, func() bool {
				ok(c.Publish(ctx, channel, "first"))(t)
				return next() == "ann: first"
			})

			p.setDown(true)
			eventually(t, func() bool { return !c.Connected() })
			ok(c.Publish(ctx, channel, "unsent", relay.NoAck()))(t)
			p.setDown(false)
			eventually(t, c.Connected)
			ok(c.Publish(ctx, channel, "later", relay.NoAck()))(t)
			answers <- nextUser
			for _, message := range want {
				equal(t, next(), message)
			}
		})
	}
}
