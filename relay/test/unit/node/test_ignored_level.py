"""Tests the warning that a push from inside the node is not stored, whatever its ``level``."""

from zope.interface import implementer

from relay.app import Context
from relay.interfaces import IRelayPlugin
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.fixtures.links import capture_log_lines
from relay.wire import kinds
from relay.wire.message import Message


class Notes:
    async def to_user(self, level: int, ctx: Context) -> tuple[int, int]:
        return await ctx.push_user("ann", "note", level=level)

    async def to_caller(self, level: int, ctx: Context) -> None:
        await ctx.push("note", level=level)


@implementer(IRelayPlugin)
class NotePlugin:
    name = "notes"

    def routes(self):
        return [Notes()]


class IgnoredLevelTests(InProcessCase):
    def setUp(self):
        self.start(NotePlugin())
        self.client = self.wait(self.node.connect(user="ann"))
        self.lines = capture_log_lines(self)

    def warnings(self):
        return [line for line in self.lines if "is not stored" in line]

    def assert_warned_once(self):
        [warning] = self.warnings()
        self.assertIn("the push note is not stored", warning)
        self.assertIn("a client from node.connect()", warning)

    def test_handlers_push_to_a_user_is_delivered_with_one_warning(self):
        for _ in range(2):
            self.assertEqual(self.wait(self.client.call("notes.to_user", 1)).value, [1, 1])
        self.assert_warned_once()

    def test_handlers_push_to_its_caller(self):
        self.wait(self.client.call("notes.to_caller", 1))
        self.assert_warned_once()

    def test_plugins_push_to_a_user(self):
        self.node.push_user("default", "bob", "", Message(kinds.PUSH, "note", fields={kinds.LEVEL: 2}))
        self.assert_warned_once()

    def test_no_warning_for_level_0(self):
        self.wait(self.client.call("notes.to_user", 0))
        self.assertEqual(self.warnings(), [])

    def test_suggested_remedy_stores_the_push(self):
        self.assertEqual(self.wait(self.client.push("note", user="bob", level=1)).offset, 1)
        self.assertEqual(self.warnings(), [])
