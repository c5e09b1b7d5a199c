"""The reasons of ``session_ended``, which the reference gives as stable values."""

from relay.client.options import ClientOptions
from relay.node.core import CoreService
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import kinds


class Listener:
    name = "listener"

    def __init__(self):
        self.reasons = []

    def session_ended(self, session, reason):
        self.reasons.append(reason)


class ReasonTests(InProcessCase):
    def setUp(self):
        self.plugin = Listener()
        self.start(self.plugin, timing={"resume_window_s": 20}, limits={"detached_sessions_max": 1})
        self.sessions = self.service.parts[CoreService].sessions

    def assert_reason(self, expected):
        self.wait_until(lambda: self.plugin.reasons)
        self.assertEqual(self.plugin.reasons[0], expected)

    def lose_connection(self):
        """Detach a new session without telling its client, which therefore does not return."""
        session = self.session_of(self.connect_outside())
        self.sessions.connections[session].lost("broken", False)

    def test_resumable_session_of_a_stopping_node(self):
        self.connect_outside()
        self.stop()
        self.assert_reason("the node is stopping")

    def test_other_session_of_a_stopping_node(self):
        self.connect_outside(ClientOptions(resume=False))
        self.stop()
        self.assert_reason("drain: the node is stopping")

    def test_client_leaves(self):
        self.wait(self.connect_outside().close())
        self.assert_reason("the client left")

    def test_node_closes_the_session(self):
        self.sessions.close(self.session_of(self.connect_outside()), kinds.KICKED, "spam")
        self.assert_reason("kicked: spam")

    def test_client_does_not_return(self):
        self.lose_connection()
        self.assert_reason("broken; not resumed")

    def test_too_many_sessions_are_waiting(self):
        self.lose_connection()
        self.lose_connection()
        self.assert_reason("broken; too many sessions are waiting to be resumed")

    def test_restored_session_expires(self):
        session = self.session_of(self.connect_outside())
        self.sessions.restore(session.identity, "sensor", None, 0, session.unacked.copy(), remaining_s=1)
        self.assert_reason("its client did not reconnect")
