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
