"""Checks that work which involves several nodes leaves no reference cycles."""

import weakref

from twisted.internet.defer import Deferred, gatherResults

from relay.errors import NotFound, RelayError, Unavailable
from relay.test.support.clusters.stored_session_case import StoredSessionCase
from relay.test.support.repetitions.census import Census
from relay.test.support.repetitions.exemptions import is_exempt
from relay.wire import kinds


class CycleTests(StoredSessionCase):
    maxDiff = None

    def setUp(self):
        self.listeners = []
        self.begin()
        for node in self.all.cores:
            self.all.share_journal(node)
        self.census = self.enterContext(Census(caches=()))

    def connected(self, node, name, **more):
        client = super().connected(node, name, **more)
        self.listeners.append(client.node)  # Each client has its own listener, which must not become garbage.
        return client

    def leave_a_stored_session(self):
        self.subscribe_and_disconnect("ann", node=1)
        self.listeners[-1].door.transports.clear()  # The harness keeps closed connections too.
        (session,) = self.all.cores[1].hub.sessions.values()
        return weakref.ref(session.weak_key)

    def wait_until_freed(self, session_ref):
        """The collector is off, but a timer refers to the session for the length of the resume window."""
        self.all.until(lambda: session_ref() is None, self.all.config.timing.resume_window_s + 5)

    def assert_no_cycles(self):
        self.all.run(5)
        self.assertEqual([cycle for cycle in self.census.collect_cycles() if not is_exempt(cycle)], [])

    def test_claim_of_a_device(self):
        self.connected(1, "ann")
        self.assert_no_cycles()

    def test_query_of_presence(self):
        for node in (1, 2):
            client = self.all.messages.connect(node, f"user{node}")
            seq = client.send(kinds.SUBSCRIBE, "lobby", {"presence": True})
            self.all.run(0.5)
            self.assertIn(b"user1", client.reply_to(seq).body)
        self.assert_no_cycles()

    def test_request_that_fails(self):
        async def ask(node):
            try:
                await self.all.cores[1].hub.peer_requests.call(node, "unknown", None, None)
            except RelayError as error:
                return type(error)

        outcomes = gatherResults([Deferred.fromCoroutine(ask(node)) for node in (2, 9)])
        self.assert_no_cycles()
        self.assertEqual(self.successResultOf(outcomes), [NotFound, Unavailable])

    def test_stored_session_that_ends(self):
        session_ref = self.leave_a_stored_session()
        self.connected(1, "ann", clean=True)
        self.wait_until_freed(session_ref)
        self.assert_no_cycles()

    def test_stored_session_that_moves(self):
        session_ref = self.leave_a_stored_session()
        self.connected(3, "ann", clean=False)
        self.wait_until_freed(session_ref)
        self.assertEqual(self.holders("ann"), [3])
        self.assert_no_cycles()
