"""One user's unsent messages do not go out under another's name if a plugin assigns the names."""

from itertools import product

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.core.sessions.bind_notices import HOOK_WAIT_S
from relay.test.support.fixtures.client import ClientHarness
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.outages import OutageCase
from relay.wire import handshake, kinds
from relay.wire.message import Message


class Naming:
    """Assigns ``user`` to each new session, after ``delay`` if that is set."""

    name = "naming"
    user = "ann"
    delay = None

    def start(self, node):
        self.node = node

    async def session_started(self, session):
        if self.delay is not None:
            await self.delay(session)
        if self.user and not session.ended:
            self.node.bind(session, self.user)


class AssignedUserTests(OutageCase):
    def setUp(self):
        self.plugin = Naming()
        self.start(self.plugin, auth={"allow_anonymous": True, "anonymous": {"enabled": True, "names": True}})
        self.seen = []
        self.notices = []
        self.wait(self.connect().subscribe("news", lambda event: self.seen.append((event.sender_user, event.value))))

    def log_in(self, user=""):
        self.connect_client(user=user, on_notice=lambda name, error: self.notices.append(name))

    def publish(self, value):
        self.wait(self.client.publish("news", value, ack=False))

    def return_as(self, user):
        self.lose_session()
        self.publish("unsent")
        self.plugin.user = user
        self.reconnect()

    def delay_hook(self):
        lookup = Deferred()
        self.plugin.delay = lambda session: lookup
        return lookup

    def test_only_the_same_user_or_nobody_sends_the_messages(self):
        names = ("", "ann", "bob")
        for login, first, second in product(("", "ann", "kiosk"), names, names):
            self.seen.clear()
            self.plugin.user = first
            self.log_in(login)
            self.return_as(second)
            author, sender = first or login, second or login
            expected = [(sender, "unsent")] if sender in (author, "") else []
            self.assertEqual(self.seen, expected, (login, first, second))
            self.wait(self.client.close())

    def test_messages_wait_in_order_for_a_slow_hook(self):
        self.log_in()
        lookup = self.delay_hook()
        self.return_as("ann")
        self.publish("later")
        lookup.callback(None)
        self.settle()
        self.assertEqual(self.seen, [("ann", "unsent"), ("ann", "later")])

    def test_another_user_sends_what_was_issued_in_its_session(self):
        self.log_in()
        lookup = self.delay_hook()
        self.return_as("bob")
        self.publish("later")
        lookup.callback(None)
        self.settle()
        self.assertEqual((self.seen, self.notices), ([("bob", "later")], ["user"]))

    def test_requests_of_the_previous_user_fail(self):
        self.log_in()
        repeated = ensureDeferred(self.client.publish("news", 1, idempotency_key="k"))
        self.lose_session()
        unsent = ensureDeferred(self.client.publish("news", 2))
        self.plugin.user = "bob"
        self.reconnect()
        self.assertEqual(self.failureResultOf(repeated, errors.Unauthenticated).value.outcome, "unknown")
        self.assertEqual(self.failureResultOf(unsent, errors.Unauthenticated).value.outcome, "not_done")

    def test_will_is_restored_only_for_its_user(self):
        self.log_in()
        self.wait(self.client.set_will("news", "will"))
        for user in ("ann", "bob", "bob"):
            self.lose_session()
            self.plugin.user = user
            self.reconnect()
        self.assertEqual(self.seen, [("ann", "will"), ("ann", "will")])

    def test_wait_for_a_hook_is_limited(self):
        self.log_in()
        self.delay_hook()
        self.return_as("ann")
        self.publish("later")
        self.pass_time(HOOK_WAIT_S + 1)
        self.assertEqual(self.seen, [("", "later")])

    def test_client_without_unsent_messages_does_not_wait(self):
        self.log_in("kiosk")
        self.delay_hook()
        self.lose_session()
        self.reconnect()
        self.publish("later")
        self.assertEqual((self.seen, self.notices), ([("kiosk", "later")], []))

    def test_hook_can_call_the_waiting_client(self):
        self.log_in()
        self.client.on_call("who", lambda call: "ann")
        self.plugin.delay = lambda session: self.node.call_session(session, Message(kinds.PULL, "who"), None)
        self.return_as("ann")
        self.assertEqual(self.seen, [("ann", "unsent")])

    def test_wait_continues_after_a_resume(self):
        self.log_in()
        lookup = self.delay_hook()
        self.return_as("ann")
        self.cut()
        self.reconnect()
        lookup.callback(None)
        self.settle()
        self.assertEqual(self.seen, [("ann", "unsent")])

    def test_session_that_is_lost_during_the_wait_does_not_become_the_owner(self):
        self.log_in()
        self.delay_hook()
        self.return_as("ann")
        self.plugin.delay = None
        self.return_as("ann")
        self.assertEqual(self.seen, [("ann", "unsent")] * 2)


class MissingFeatureTests(SynchronousTestCase):
    def setUp(self):
        self.core = Core()
        self.guest = FakeClient(self.core)
        self.welcome = self.guest.hello(features=["resume"])
        self.core.node.bind(self.guest.connection.session, "ann")

    def test_client_without_the_feature_gets_no_notice(self):
        self.assertEqual(self.guest.receive(), [])

    def test_resume_with_the_feature_makes_up_for_the_notice(self):
        returning = FakeClient(self.core)
        returning.hello(
            features=["resume", "bind"], resume=handshake.Resume(self.welcome.session, self.welcome.secret, 0)
        )
        self.assertEqual([message.body for message in returning.receive(kinds.BIND)], [b'{"user":"ann"}'])

    def test_resume_on_a_node_without_the_feature_ends_the_wait(self):
        bench = ClientHarness().start(features=("resume", "bind"))
        bench.lose()
        bench.tell(kinds.PUBLISH, "news")
        bench.reconnect(features=("resume", "bind", "await_bind"))
        bench.lose()
        bench.reconnect(resumed=True)
        self.assertEqual(bench.sent_kinds(), ["hello", "publish"])
