"""Tests that a push from inside the node takes the same path as a client's."""

from zope.interface import implementer

from relay import errors
from relay.app import Context
from relay.config import PushRule
from relay.interfaces import IRelayPlugin
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.links import capture_log_lines
from relay.wire import kinds
from relay.wire.message import Message


class Notes:
    async def to_user(self, user: str, name: str, level: int | None, ctx: Context) -> tuple[int, int]:
        return await ctx.push_user(user, name, level=level)

    async def to_caller(self, level: int, ctx: Context) -> None:
        await ctx.push("note", level=level)


@implementer(IRelayPlugin)
class NotePlugin:
    name = "notes"

    def routes(self):
        return [Notes()]


class PluginPushTests(InProcessCase):
    def setUp(self):
        rules = (PushRule(pattern="always", inbox="always"), PushRule(pattern="away", inbox="away"))
        self.start(NotePlugin(), pushes=rules)
        self.client = self.wait(self.node.connect(user="ann"))

    def push_from_handler(self, user, name, level=None):
        return self.wait(self.client.call("notes.to_user", {"user": user, "name": name, "level": level})).value

    def count_stored(self, user):
        return self.wait(self.client.push("note", user=user, level=1)).offset - 1

    def test_level_stores_the_push(self):
        self.assertEqual((self.push_from_handler("bob", "note", level=1), self.count_stored("bob")), ([0, 0], 1))

    def test_rule_stores_the_push(self):
        self.push_from_handler("ann", "always")
        self.assertEqual(self.count_stored("ann"), 1)

    def test_confirmed_push_is_not_stored(self):
        self.assertEqual((self.push_from_handler("ann", "away"), self.count_stored("ann")), ([1, 1], 0))

    def test_plain_push_to_an_absent_user_is_not_stored(self):
        self.assertEqual((self.push_from_handler("bob", "note"), self.count_stored("bob")), ([0, 0], 0))

    def test_synchronous_push_is_stored_in_the_background(self):
        self.node.push_user("default", "bob", "", Message(kinds.PUSH, "away"))
        self.assertEqual(self.count_stored("bob"), 1)

    def test_failure_in_the_background_is_logged(self):
        lines = capture_log_lines(self)
        for body in (b"one", b"another"):
            push = Message(kinds.PUSH, "always", body, fields={kinds.IDEMPOTENCY_KEY: "key"})
            self.node.push_user("default", "bob", "", push)
        self.count_stored("bob")
        self.assertEqual(len([line for line in lines if "the push always to bob has failed" in line]), 1)

    def test_level_is_refused_for_one_session(self):
        with self.assertRaises(errors.Unsupported):
            self.wait(self.client.call("notes.to_caller", 1))
