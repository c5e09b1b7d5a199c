"""Tests for publications and pushes with the flag ``no_count``. ``PeersContract`` has those that depend on routing."""

from relay import errors
from relay.admin.dispatcher import Caller
from relay.config.auth import Permit
from relay.internode.codec import COUNTS
from relay.test.support.clusters.admin_requests import ClusterDispatchers
from relay.test.support.clusters.message_cases import HISTORY_CONFIG, MessageTestCase
from relay.test.support.clusters.message_cluster import MemoryTransport, MessageCluster
from relay.test.support.clusters.reachability import add_reachability
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.text import decode_json, encode_json

QUEUE_BYTES_MAX = 80_000
WINDOW_BYTES = 10_000
KILOBYTE = b"x" * 1000


class UncountedTestCase(MessageTestCase):
    """Ann is on node 1. Bob is on node 2, and in the channel "room"."""

    cluster_class = MessageCluster

    def setUp(self):
        self.all = self.cluster_class(3, HISTORY_CONFIG, queue_bytes_max=QUEUE_BYTES_MAX)
        self.links = self.all.transports[1]
        self.ann = self.all.connect(1, "ann")
        self.bob = self.all.connect(2, "bob", device="phone")
        self.ask(self.bob, kinds.SUBSCRIBE, "room")

    def answers_to(self, kind, name, body=b"hello", flags=0, **fields):
        """Send a request as Ann, and return the answers that she gets before any time passes."""
        self.ann.send(kind, name, body, flags=flags | kinds.NO_COUNT, **fields)
        self.all.settle()
        return self.ann.receive(kinds.REPLY, kinds.ERROR)

    def publish(self, body=b"hello", channel="room", **options):
        return self.answers_to(kinds.PUBLISH, channel, body, **options)

    def push(self, name="note", **target):
        return self.answers_to(kinds.PUSH, name, **target)

    def assert_fails(self, answers, error_class):
        self.assertEqual([answer.get(kinds.ERROR_CODE) for answer in answers], [error_class.code])

    def release_link(self):
        self.links.held.clear()
        self.links.carry(2)
        self.all.settle()


class ReplyTests(UncountedTestCase):
    def test_reply_counts_the_local_sessions_and_the_other_nodes(self):
        for node in (1, 2, 3):
            self.ask(self.all.connect(node), kinds.SUBSCRIBE, "room")
        [reply] = self.publish()
        self.assertEqual(reply.fields, {kinds.REACHED: 1, kinds.UNSURE: 2})

    def test_count_is_complete_if_no_other_node_has_subscribers(self):
        [reply] = self.publish(channel="empty")
        self.assertEqual(reply.fields, {kinds.REACHED: 0})

    def test_other_node_sends_no_counts(self):
        self.all.transports[2].ops.clear()
        self.publish()
        self.assertEqual(self.all.transports[2].ops[1, COUNTS], 0)

    def test_receivers_do_not_see_the_flag(self):
        self.publish()
        self.push(user="bob")
        self.assertEqual([message.flags for message in self.bob.receive(kinds.EVENT, kinds.PUSH)], [0, 0])

    def test_json_has_the_number_that_every_server_accepts(self):
        message = Message(kinds.PUBLISH, "a", flags=kinds.NO_COUNT)
        self.assertEqual(encode_json(message), b'{"kind":"publish","name":"a","flags":[128]}')
        self.assertEqual(decode_json(b'{"kind":"publish","name":"a","flags":["no_count"]}'), message)

    def test_message_that_a_link_refuses_fails_despite_local_subscribers(self):
        self.ask(self.all.connect(1), kinds.SUBSCRIBE, "room")
        self.patch(self.links, "send", lambda node, lane, frame: False)
        [error] = self.publish()
        self.assertEqual((error.get(kinds.ERROR_NAME), error.get(kinds.OUTCOME)), ("unavailable", "unknown"))

    def test_message_that_is_too_large_for_a_node_fails(self):
        self.all.messages[1].peers.by_node[2].frame_bytes_max = 500
        self.ann.send(kinds.PUBLISH, "room", KILOBYTE, flags=kinds.NO_COUNT)
        self.all.settle(0.2)
        self.assert_fails(self.ann.receive(), errors.Unavailable)


class UnaffectedTests(UncountedTestCase):
    """The requests whose replies say more than a count, and therefore still wait for the other nodes."""

    def test_publication_with_a_history_waits_until_each_node_has_stored_it(self):
        self.links.held.add(2)
        self.assertEqual(self.publish(channel="mem.1"), [])

    def test_last_value_waits_until_each_node_has_stored_it(self):
        self.links.held.add(2)
        self.assertEqual(self.publish(flags=kinds.RETAINED), [])

    def test_push_to_an_absent_device_fails(self):
        self.assert_fails(self.push(user="bob", device="watch"), errors.NoReceiver)

    def test_push_to_an_ended_session_fails(self):
        session = self.bob.connection.session.id
        self.bob.send(kinds.GOODBYE, "", {"reason": kinds.NORMAL}, seq=0)
        self.assert_fails(self.push(session=session), errors.NoReceiver)

    def test_push_that_names_a_forbidden_procedure_is_denied(self):
        self.ask(self.bob, kinds.REGISTER, "wipe")
        self.all.cores[1].permit = Permit(push=("bob",))
        self.ann = self.all.connect(1, "max")
        self.assert_fails(self.push("wipe", user="bob"), errors.Denied)


class BackpressureTests(UncountedTestCase):
    def stall_link_with_empty_buffer(self):
        """Hold the frames for node 2 where the sender cannot see them, as Redis does for a slow subscriber."""
        self.links.held.add(2)
        self.patch(self.links, "waiting_bytes", lambda node, lane: 0)

    def fill_window(self):
        """Publish one message at a time, and return how many were acknowledged before one had to wait."""
        return next(number for number in range(100) if not self.publish(KILOBYTE))

    def test_publisher_that_the_nodes_keep_up_with_never_waits_for_counts(self):
        replies = [reply for _ in range(50) for reply in self.publish(KILOBYTE)]
        self.assertEqual([reply.get(kinds.UNSURE) for reply in replies], [1] * 50)

    def test_publisher_waits_once_it_is_a_window_ahead(self):
        self.stall_link_with_empty_buffer()
        self.assertEqual(self.fill_window(), WINDOW_BYTES // len(KILOBYTE))

    def test_publisher_continues_when_the_node_has_caught_up(self):
        self.stall_link_with_empty_buffer()
        acknowledged = self.fill_window()
        self.release_link()
        self.assertEqual(len(self.ann.receive(kinds.REPLY)), 1)
        self.assertEqual(len(self.bob.receive(kinds.EVENT)), acknowledged + 1)
        self.assertEqual(self.publish()[0].get(kinds.UNSURE), 1)

    def test_window_stays_closed_if_the_node_does_not_answer(self):
        self.stall_link_with_empty_buffer()
        self.fill_window()
        self.all.settle(3)
        self.assertEqual([reply.get(kinds.UNSURE) for reply in self.ann.receive()], [1])
        self.assertEqual(self.publish(), [])

    def test_slow_node_does_not_delay_messages_to_another(self):
        self.all.connect(3, "eve")
        self.stall_link_with_empty_buffer()
        self.fill_window()
        self.assertEqual([reply.kind for reply in self.push(user="eve")], [kinds.REPLY])

    def test_window_opens_once_the_slow_node_is_lost(self):
        self.all.connect(3, "eve")
        self.stall_link_with_empty_buffer()
        self.fill_window()
        self.all.partition(2)
        self.push(user="eve")
        self.assertEqual([reply.get(kinds.UNSURE) for reply in self.push(user="eve")], [1])

    def test_publication_for_a_full_link_fails(self):
        self.links.held.add(2)
        for _ in range(QUEUE_BYTES_MAX // len(KILOBYTE)):
            self.publish(KILOBYTE, seq=0)
        seq = self.ann.send(kinds.PUBLISH, "room", KILOBYTE, flags=kinds.NO_COUNT)
        self.all.settle(0.2)
        self.assert_fails([self.ann.reply_to(seq)], errors.Unavailable)
        self.assertLessEqual(self.links.waiting_bytes(2, 0), QUEUE_BYTES_MAX + len(KILOBYTE))


class ServerTransport(MemoryTransport):
    """Links through a server whose confirmations the test gives."""

    def __init__(self, cluster, node):
        super().__init__(cluster, node)
        self.confirm = {}

    def when_accepted(self, node, callback):
        self.confirm[node] = callback


class ServerCluster(MessageCluster):
    def transport(self, node):
        return ServerTransport(self, node)


class ConfirmationTests(UncountedTestCase):
    cluster_class = ServerCluster

    def test_reply_waits_until_the_server_has_the_frames_for_all_nodes(self):
        self.ask(self.all.connect(3), kinds.SUBSCRIBE, "room")
        self.assertEqual(self.publish(), [])
        self.links.confirm[2](True)
        self.assertEqual(self.ann.receive(), [])
        self.links.confirm[3](True)
        self.assertEqual([reply.get(kinds.UNSURE) for reply in self.ann.receive()], [2])

    def test_message_fails_once_if_the_server_answers_too_late(self):
        self.publish()
        self.all.settle(1.1)
        self.links.confirm[2](True)
        self.assert_fails(self.ann.receive(), errors.Unavailable)

    def test_refused_frame_fails_only_its_own_messages(self):
        self.all.connect(3, "eve")
        for user in ("bob", "eve"):
            self.ann.send(kinds.PUSH, "note", user=user, flags=kinds.NO_COUNT)
        self.all.settle()
        self.links.confirm[2](False)
        self.links.confirm[3](True)
        self.assertEqual([answer.kind for answer in self.ann.receive()], [kinds.ERROR, kinds.REPLY])


class BackendTests(UncountedTestCase):
    def setUp(self):
        super().setUp()
        add_reachability(self.all.cores[1], self.all.messages[1])
        self.api = ClusterDispatchers(self.all)
        self.links.held.add(2)

    def test_publish(self):
        result = self.api.ask(1, "publish", channel="room", count=False)
        self.assertEqual((result.reached, result.unsure), (0, 1))

    def test_push(self):
        result = self.api.ask(1, "push", name="note", user="bob", count=False)
        self.assertEqual((result.reached, result.unsure), (0, 1))

    def test_broadcast(self):
        result = self.api.ask(1, "broadcast", channels=("room", "empty"), count=False)
        self.assertEqual((result.reached, result.unsure), (0, 1))

    def assert_waits_for_all_nodes(self, operation, **fields):
        outbox = Caller(name="outbox", realm="default", needs_all_nodes=True)
        result = self.api.begin(1, operation, outbox, count=False, **fields)
        self.all.settle()
        self.assertNoResult(result)
        self.release_link()
        self.successResultOf(result)

    def test_publication_from_the_outbox_still_waits_until_it_has_arrived(self):
        self.assert_waits_for_all_nodes("publish", channel="room")

    def test_push_from_the_outbox_still_waits_until_it_has_arrived(self):
        self.assert_waits_for_all_nodes("push", name="note", user="bob")
