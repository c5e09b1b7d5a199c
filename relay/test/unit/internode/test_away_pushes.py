"""Tests for the rules ``inbox: away`` and ``inbox: unconfirmed`` when the user is on another node."""

from relay.config import Config, PushRule
from relay.test.support.clusters.message_cases import MessageTestCase
from relay.test.support.fixtures.queue import QueueCore
from relay.wire import kinds


class AwayPushTests(MessageTestCase):
    def setUp(self):
        rules = (PushRule(pattern="chat.*", inbox="unconfirmed"), PushRule(pattern="note", inbox="away"))
        config = Config(pushes=rules)
        self.cluster(config=config, made=[QueueCore(config=config, prefix="s1")])
        self.ann = self.all.connect(1, "ann")
        self.bob = self.all.connect(2, "bob")
        self.all.settle()

    def push(self, name="chat.text"):
        seq = self.ann.send(kinds.PUSH, name, b"hello", user="bob")
        self.all.settle(5)
        return self.ann.reply_to(seq)

    def test_delivered_push_is_not_stored(self):
        reply = self.push()
        self.assertEqual((reply.get(kinds.REACHED), reply.get(kinds.OFFSET)), (1, None))

    def test_push_is_stored_if_the_users_node_does_not_answer(self):
        self.all.transports[1].held.add(2)
        self.assertEqual(self.push().get(kinds.OFFSET), 1)

    def test_away_rule_does_not_risk_a_duplicate(self):
        self.all.transports[1].held.add(2)
        reply = self.push("note")
        self.assertEqual((reply.get(kinds.UNSURE), reply.get(kinds.OFFSET)), (1, None))


class LostConnectionTests(MessageTestCase):
    """Bob has sessions that wait to be resumed. The results must be those of a single node."""

    def setUp(self):
        config = Config(pushes=(PushRule(pattern="note", inbox="away"),))
        self.cluster(3, config, made=[QueueCore(config=config, prefix="s1")])
        self.ann = self.all.connect(1, "ann")

    def push_after_losses(self, *nodes):
        """Return the number of sessions reached, and the push's number in the inbox."""
        for node in nodes:
            self.all.connect(node, "bob", features=["resume"]).disconnect()
        self.all.settle()
        seq = self.ann.send(kinds.PUSH, "note", b"hello", user="bob")
        self.all.settle(5)
        reply = self.ann.reply_to(seq)
        return reply.get(kinds.REACHED), reply.get(kinds.OFFSET)

    def test_push_is_stored_for_a_session_on_another_node(self):
        self.assertEqual(self.push_after_losses(2), (None, 1))

    def test_push_is_stored_for_sessions_on_two_other_nodes(self):
        self.assertEqual(self.push_after_losses(2, 3), (None, 1))

    def test_push_is_stored_for_sessions_here_and_on_another_node(self):
        self.assertEqual(self.push_after_losses(1, 2), (None, 1))

    def test_all_sessions_get_the_push_if_one_is_connected_beside_them(self):
        self.all.connect(2, "bob")
        self.assertEqual(self.push_after_losses(2), (2, None))

    def test_all_sessions_get_the_push_if_one_is_connected_to_another_node(self):
        self.all.connect(3, "bob")
        self.assertEqual(self.push_after_losses(2), (2, None))

    def test_all_sessions_get_the_push_if_one_is_connected_here(self):
        self.all.connect(1, "bob")
        self.assertEqual(self.push_after_losses(2), (2, None))
