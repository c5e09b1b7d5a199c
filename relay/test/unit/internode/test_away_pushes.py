"""Tests that ``inbox: away`` and ``offline_message`` count a user as reached only with a receipt, on any node."""

import msgspec
from twisted.internet.defer import succeed

from relay.config import Config, PushRule
from relay.config.queues import QueueLimits
from relay.core.sessions.receipts import RECEIPT_S, RECEIPT_S_MAX
from relay.core.sessions.send_buffer import DISCONNECT, POLICY_MASK
from relay.dialects.wamp.protocol import WampProtocol
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.wamp import WampNode
from relay.test.support.samples.wamp_codes import INVOCATION, REGISTER
from relay.wire import kinds
from relay.wire.handshake import Welcome, read

CONFIG = Config(pushes=(PushRule(pattern="note", inbox="away"),))


class AwayPushCase(MessageTestCase):
    """Ann is connected to node 1, which has the inboxes."""

    def setUp(self):
        self.home = QueueCore(config=CONFIG, prefix="s1")
        self.cluster(3, CONFIG, made=[self.home])
        self.ann = self.all.connect(1, "ann")
        self.welcomes = {}

    def connect_bob(self, node, **hello):
        bob = FakeClient(self.all.cores[node])
        bob.send(kinds.HELLO, "", {"user": "bob", "features": ["resume"], **hello}, seq=0)
        self.all.settle()
        self.welcomes[bob] = read(bob.inbox[0], Welcome)
        return bob

    def wait(self, seconds=0.0):
        for _ in range(1 + int(seconds * 4)):
            self.all.settle(0.25 if seconds else 0)
            self.home.turn()

    def push(self, body=b"hello", **fields):
        seq = self.ann.send(kinds.PUSH, "note", body, user="bob", **fields)
        self.wait()
        return seq

    def confirm(self, client):
        client.answer_pings()
        self.wait()

    def outcome_of(self, seq):
        replies = [reply for reply in self.ann.inbox if reply.seq == seq and reply.kind in (kinds.REPLY, kinds.ERROR)]
        if not replies:
            return "waiting"
        [reply] = replies
        if reply.kind == kinds.ERROR:
            return reply.get(kinds.ERROR_NAME)
        return (
            f"stored as {reply.get(kinds.OFFSET)}" if reply.get(kinds.OFFSET) else f"reached {reply.get(kinds.REACHED)}"
        )

    def resume(self, node, client):
        """Resume a client's session, and return the frames that are replayed."""
        welcome = self.welcomes[client]
        resume = {"session": welcome.session, "secret": welcome.secret, "received": 0}
        successor = self.connect_bob(node, resume=resume)
        self.assertTrue(self.welcomes[successor].resumed)
        return [message.kind for message in successor.receive()]


class ReceiptTestsMixin:
    """Bob is connected to the node ``node``."""

    def setUp(self):
        super().setUp()
        self.bob = self.connect_bob(self.node)
        self.events = []

    def report_offline_messages(self):
        self.home.hub.store_lifecycle_event = lambda event, *_: succeed(self.events.append(event.message.text))

    def test_confirmed_push_is_not_stored(self):
        seq = self.push()
        self.confirm(self.bob)
        self.assertEqual(self.outcome_of(seq), "reached 1")

    def test_reply_waits_for_a_slow_receipt(self):
        seq = self.push()
        self.wait(RECEIPT_S - 0.5)
        self.assertEqual(self.outcome_of(seq), "waiting")
        self.confirm(self.bob)
        self.assertEqual(self.outcome_of(seq), "reached 1")

    def test_push_is_stored_without_a_receipt(self):
        seq = self.push()
        self.wait(RECEIPT_S + 1)
        self.assertEqual(self.outcome_of(seq), "stored as 1")
        self.assertTrue(self.bob.goodbye().reconnect)

    def test_push_is_stored_as_soon_as_the_connection_is_lost(self):
        seq = self.push()
        self.bob.disconnect()
        self.wait()
        self.assertEqual(self.outcome_of(seq), "stored as 1")

    def test_receipt_does_not_cover_a_later_push(self):
        first = self.push()
        [ping] = self.bob.receive(kinds.PING)
        second = self.push()
        self.bob.send(kinds.PONG, seq=ping.seq)
        self.wait(RECEIPT_S + 1)
        self.assertEqual([self.outcome_of(first), self.outcome_of(second)], ["reached 1", "stored as 1"])

    def test_stored_push_is_not_replayed(self):
        self.push()
        self.wait(RECEIPT_S + 1)
        self.assertEqual(self.resume(self.node, self.bob), [kinds.CANCEL])

    def test_disconnected_session_keeps_a_push_that_another_has_confirmed(self):
        self.bob.disconnect()
        other = self.connect_bob(3)
        seq = self.push()
        self.confirm(other)
        self.assertEqual((self.outcome_of(seq), self.resume(self.node, self.bob)), ("reached 1", [kinds.PUSH]))

    def test_push_is_stored_for_disconnected_sessions_on_two_nodes(self):
        self.bob.disconnect()
        self.connect_bob(3).disconnect()
        self.assertEqual(self.outcome_of(self.push()), "stored as 1")
        self.assertNotIn(kinds.PUSH, self.resume(self.node, self.bob))

    def test_later_push_does_not_overtake_in_the_inbox(self):
        pushes = [self.push(), self.push(level=1)]
        self.wait(RECEIPT_S + 1)
        self.assertEqual([self.outcome_of(seq) for seq in pushes], ["stored as 1", "stored as 2"])

    def test_push_cannot_be_lost_or_overtaken_by_its_ping(self):
        self.push(flags=kinds.UNRELIABLE | kinds.INDEPENDENT)
        self.assertEqual([push.flags for push in self.bob.receive(kinds.PUSH)], [0])

    def test_push_is_not_dropped_for_a_slow_client(self):
        sent_flags = []
        self.bob.peer.send = lambda frame, key=None, flags=0: sent_flags.append(flags)
        self.push()
        self.assertEqual(sent_flags[0] & POLICY_MASK, DISCONNECT)

    def test_client_that_is_not_being_read_stays_connected(self):
        self.bob.peer.is_reading_paused = lambda: True
        seq = self.push()
        self.wait(RECEIPT_S_MAX - 0.5)
        self.assertEqual(self.outcome_of(seq), "waiting")
        self.wait(2)
        self.assertEqual((self.outcome_of(seq), self.bob.connection.is_closed), ("stored as 1", False))

    def connect_wamp(self):
        self.bob.disconnect()
        core = self.all.cores[self.node]
        client = WampNode(core).client()
        core.node.bind(list(core.hub.sessions.values())[-1], "bob")
        client.send(REGISTER, 1, {}, "note")
        self.wait()
        client.receive()
        return client

    def test_websocket_pong_is_a_receipt(self):
        client = self.connect_wamp()
        seq = self.push()
        self.confirm(client)
        self.assertEqual(self.outcome_of(seq), "reached 1")

    def test_websocket_pong_without_the_payload_is_no_receipt(self):
        client = self.connect_wamp()
        seq = self.push()
        client.pings = 1
        client.pong()
        self.wait(RECEIPT_S + 1)
        self.assertEqual(self.outcome_of(seq), "stored as 1")

    def test_push_that_the_protocol_discards_is_stored(self):
        client = self.connect_wamp()
        self.patch(WampProtocol, "write_with_payload", lambda *arguments: False)
        seq = self.push()
        self.confirm(client)
        self.assertEqual(self.outcome_of(seq), "stored as 1")

    def test_client_that_cannot_confirm_gets_a_push_that_is_also_stored(self):
        client = self.connect_wamp()
        list(self.all.cores[self.node].hub.sessions.values())[-1].peer.machine.gives_receipts = False
        self.assertEqual(self.outcome_of(self.push()), "stored as 1")
        self.assertEqual([message[0] for message in client.receive()], [INVOCATION])

    def test_waiting_pushes_are_limited(self):
        self.home.hub.reconfigure(msgspec.structs.replace(CONFIG, queue_limits=QueueLimits(pending_max=2)))
        self.assertEqual([self.outcome_of(self.push()) for _ in range(3)], ["waiting", "waiting", "unavailable"])
        self.confirm(self.bob)
        self.assertEqual(self.outcome_of(self.push()), "waiting")

    def test_silent_user_is_reported_as_offline(self):
        self.report_offline_messages()
        seq = self.push(b"Lunch?", codec=kinds.TEXT, level=1)
        self.wait(RECEIPT_S + 1)
        self.assertEqual((self.outcome_of(seq), self.events), ("stored as 1", ["Lunch?"]))

    def test_user_with_a_slow_receipt_is_not_reported(self):
        self.report_offline_messages()
        seq = self.push(level=1)
        self.wait(RECEIPT_S - 0.5)
        self.confirm(self.bob)
        self.assertEqual((self.outcome_of(seq), self.events), ("stored as 1", []))

    def test_senders_later_frames_do_not_wait_for_a_receipt(self):
        self.report_offline_messages()
        self.push(level=1)
        self.push()
        publication = self.ann.send(kinds.PUBLISH, "news")
        self.assertEqual(self.outcome_of(publication), "reached 0")

    def test_no_receipt_is_asked_for_unless_the_event_is_wanted(self):
        seq = self.push(level=1)
        self.assertEqual((self.outcome_of(seq), self.bob.receive(kinds.PING)), ("stored as 1", []))


class LocalReceiptTests(ReceiptTestsMixin, AwayPushCase):
    node = 1


class RemoteReceiptTests(ReceiptTestsMixin, AwayPushCase):
    node = 2

    def test_push_is_stored_if_the_users_node_does_not_answer(self):
        self.all.transports[1].held.add(2)
        seq = self.push()
        self.wait(2 * RECEIPT_S_MAX)
        self.assertEqual(self.outcome_of(seq), "stored as 1")
