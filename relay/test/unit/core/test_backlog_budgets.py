"""One user's pushes and calls do not overflow the send queue of a slow client, or shut other users out of it."""

from msgspec import structs
from twisted.internet.defer import Deferred, fail
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config, PushRule, Slow
from relay.config.auth import EVERYTHING
from relay.core.budgets import backlogs
from relay.core.rpc import procedures, remote_calls
from relay.core.sessions.send_buffer import LIMIT_EXEMPT, SendBuffer
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.budgets import with_budget
from relay.test.support.fixtures.core import FakePeer
from relay.wire import kinds

QUEUE_BYTES = 64_000
BODY = b"x" * 2000
FLOOD_COUNT = 40
CONFIG = with_budget(Config(pushes=(PushRule(pattern="away", inbox="away"),)))


class SlowPeer(FakePeer):
    """A peer whose frames wait in a real outbox."""

    def __init__(self, flusher):
        super().__init__()
        self.overflows = []
        slow = Slow(queue_bytes_max=QUEUE_BYTES)
        self.outbox = SendBuffer(flusher, lambda data: None, slow, lambda: self.overflows.append(True))
        self.outbox.pauseProducing()

    def send(self, frame, key=None, flags=0):
        super().send(frame, key, flags)
        self.outbox.send(frame, key, flags)


class SameNodeTests(SynchronousTestCase):
    """The service on node 1 has fallen behind."""

    senders_node = 1

    def setUp(self):
        self.cluster = MessageCluster(nodes=2, config=CONFIG)
        self.hub = self.cluster.cores[1].hub
        service = self.cluster.connect(1, "service")
        service.send(kinds.REGISTER, "slow")
        self.eve = self.connect("eve")
        self.service = service.connection.session
        self.peer = self.service.peer = SlowPeer(self.hub.flusher)

    def connect(self, user, **permissions):
        self.cluster.cores[self.senders_node].permit = structs.replace(EVERYTHING, **permissions)
        client = self.cluster.connect(self.senders_node, user)
        self.cluster.settle()
        return client

    def refusals(self, client):
        self.cluster.settle()
        return "\n".join(error.body.decode() for error in client.receive(kinds.ERROR))

    def push(self, client, body=BODY):
        client.send(kinds.PUSH, "slow", body)
        return self.refusals(client)

    def flood(self, client, kind=kinds.PUSH, name="slow", **fields):
        for _ in range(FLOOD_COUNT):
            seq = client.send(kind, name, BODY, **fields)
            self.cluster.settle()
            if kind == kinds.PULL:
                client.send(kinds.CANCEL, seq=seq)
        return self.refusals(client)

    def assert_flood_is_contained(self, *frame, **fields):
        refusals = self.flood(self.eve, *frame, **fields)
        self.assertEqual(self.peer.overflows, [])
        self.assertRegex(refusals, r"\(user_budget\); try again in \d s")
        self.assertEqual(self.push(self.connect("ann")), "")

    def test_pushes_to_a_procedure(self):
        self.assert_flood_is_contained()

    def test_pushes_to_a_user(self):
        self.assert_flood_is_contained(user="service")

    def test_pushes_to_a_session(self):
        self.assert_flood_is_contained(session=self.service.id)

    def test_pushes_that_would_be_stored_for_an_absent_user(self):
        self.assert_flood_is_contained(kinds.PUSH, "away", user="service")

    def test_pushes_to_a_user_on_both_nodes(self):
        self.cluster.connect(2, "service")
        self.cluster.settle()
        self.flood(self.eve, user="service")
        self.assertEqual(self.peer.overflows, [])

    def test_cancelled_calls_to_a_procedure(self):
        self.assert_flood_is_contained(kinds.PULL)

    def test_cancelled_calls_to_a_user(self):
        self.assert_flood_is_contained(kinds.PULL, user="service")

    def test_streamed_call_ends_at_the_refused_part(self):
        for module in (procedures, remote_calls):
            self.patch(module, "check_supported", lambda provider, request: None)  # Only WAMP's callees take streams.
        for _ in range(2):
            self.eve.send(kinds.PULL, "slow", b"x" * 20_000, seq=7, flags=kinds.MORE)
        self.cluster.settle()
        self.assertEqual([error.get(kinds.OUTCOME) for error in self.eve.receive(kinds.ERROR)], ["unknown"])
        self.assertEqual([message.kind for message in self.peer.inbox], [kinds.PULL, kinds.CANCEL])

    def test_streamed_call_ends_at_an_invalid_part(self):
        for module in (procedures, remote_calls):
            self.patch(module, "check_supported", lambda provider, request: None)  # Only WAMP's callees take streams.
        self.eve.send(kinds.PULL, "slow", b"x", seq=7, flags=kinds.MORE)
        self.eve.send(kinds.PULL, "slow", b"x", seq=7, flags=kinds.MORE, metadata={"key": "x" * 20_000})
        self.cluster.settle()
        self.assertEqual([message.kind for message in self.peer.inbox], [kinds.PULL, kinds.CANCEL])
        self.assertEqual([error.get(kinds.OUTCOME) for error in self.eve.receive(kinds.ERROR)], ["unknown"])

    def assert_hook_ends_streamed_call(self, before_message):
        for module in (procedures, remote_calls):
            self.patch(module, "check_supported", lambda provider, request: None)  # Only WAMP's callees take streams.
        self.eve.send(kinds.PULL, "slow", b"x", seq=7, flags=kinds.MORE)
        self.cluster.cores[self.senders_node].hub.hooks.before_message = before_message
        self.eve.send(kinds.PULL, "slow", b"x", seq=7, flags=kinds.MORE)
        self.cluster.settle()
        self.assertEqual([message.kind for message in self.peer.inbox], [kinds.PULL, kinds.CANCEL])
        self.assertEqual([error.get(kinds.OUTCOME) for error in self.eve.receive(kinds.ERROR)], ["unknown"])

    def test_streamed_call_ends_at_a_part_that_a_hook_refuses(self):
        def refuse(session, message):
            raise errors.Denied()

        self.assert_hook_ends_streamed_call(refuse)

    def test_streamed_call_ends_at_a_part_that_an_asynchronous_hook_refuses(self):
        self.assert_hook_ends_streamed_call(lambda session, message: fail(errors.Denied()))

    def test_streamed_call_ends_at_a_part_that_a_hook_makes_too_large(self):
        body = b"x" * (CONFIG.limits.frame_bytes_max + 1)
        self.assert_hook_ends_streamed_call(lambda session, message: structs.replace(message, body=body))

    def test_parts_held_behind_a_refused_one_start_no_new_call(self):
        for module in (procedures, remote_calls):
            self.patch(module, "check_supported", lambda provider, request: None)  # Only WAMP's callees take streams.
        verdict = Deferred()
        hooks = self.cluster.cores[self.senders_node].hub.hooks
        hooks.before_message = lambda session, message: verdict if message.body == b"bad" else message
        for body, flags in ((b"first", kinds.MORE), (b"bad", kinds.MORE), (b"last", 0)):
            self.eve.send(kinds.PULL, "slow", body, seq=7, flags=flags)
        verdict.errback(errors.Denied())
        self.cluster.settle()
        self.assertEqual([message.kind for message in self.peer.inbox], [kinds.PULL, kinds.CANCEL])

    def test_streamed_call_ends_at_a_part_that_cannot_be_held(self):
        for module in (procedures, remote_calls):
            self.patch(module, "check_supported", lambda provider, request: None)  # Only WAMP's callees take streams.
        verdict = Deferred()
        hub = self.cluster.cores[self.senders_node].hub
        hub.config = structs.replace(hub.config, limits=structs.replace(hub.config.limits, held_frames_max=1))
        hub.hooks.before_message = lambda session, message: verdict if message.body == b"slow" else message
        for body in (b"first", b"slow", b"held", b"refused"):
            self.eve.send(kinds.PULL, "slow", body, seq=7, flags=kinds.MORE)
        verdict.callback(None)
        self.cluster.settle()
        self.assertEqual([message.kind for message in self.peer.inbox], [kinds.PULL, kinds.CANCEL])
        self.assertEqual([error.get(kinds.OUTCOME) for error in self.eve.receive(kinds.ERROR)], ["unknown"])

    def test_sessions_share_the_allowance(self):
        self.flood(self.eve)
        self.assertIn("user_budget", self.push(self.connect("eve")))

    def test_allowance_returns(self):
        self.flood(self.eve)
        self.cluster.settle(3)
        self.assertEqual(self.push(self.eve), "")

    def test_large_message_needs_an_empty_queue(self):
        self.assertEqual(self.push(self.eve, BODY * 20), "")
        self.assertIn("when it has caught up", self.push(self.eve, BODY * 20))

    def test_receiver_that_has_caught_up_takes_everything(self):
        self.flood(self.eve)
        self.peer.outbox.resumeProducing()
        self.assertEqual(self.flood(self.eve), "")

    def test_paced_output_does_not_count(self):
        self.peer.outbox.send(bytes(QUEUE_BYTES), None, LIMIT_EXEMPT)
        self.assertEqual(self.push(self.eve, BODY * 10), "")

    def test_sender_without_a_budget_can_overflow_the_queue(self):
        self.assertEqual(self.flood(self.connect("backend", unmetered=("**",))), "")
        self.assertEqual(self.peer.overflows, [True])

    def test_unmetered_procedure_is_exempt(self):
        client = self.connect("bob", unmetered=("slow",))
        self.assertNotIn("user_budget", self.flood(client) + self.flood(client, kinds.PULL))

    def test_name_does_not_exempt_a_call_to_a_user(self):
        self.eve = self.connect("eve", unmetered=("slow",))
        self.assert_flood_is_contained(kinds.PULL, user="service")

    def test_problem_names_the_sender(self):
        self.flood(self.eve)
        self.assertIn("'eve'", str(list(self.hub.budgets.refusals.problems())))

    def test_unused_allowance_is_deleted(self):
        self.flood(self.eve)
        self.hub.budgets.expire(self.hub.clock.seconds() + backlogs.REFILL_S + 1)
        self.assertEqual(self.hub.budgets._backlogs._allowances, {})

    def test_number_of_allowances_is_bounded(self):
        self.hub.budgets._backlogs._allowances.size_max = 1
        self.flood(self.eve)
        self.push(self.connect("ann"))
        self.assertEqual(len(self.hub.budgets._backlogs._allowances), 1)


class OtherNodeTests(SameNodeTests):
    senders_node = 2
