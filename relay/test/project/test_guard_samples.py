"""Tries every way into the channels that the manual's plugins keep private, as a user who should be refused."""

from relay.test.support.doc_samples import Setup
from relay.test.support.doubts import DoubtCase, sample_with
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require
from relay.test.support.ways_of_reading import WAYS_BY_NAME, ways_into

CHANNELS = {"channels": [{"pattern": "**", "history": {}, "retained": True}]}


class GuardSampleTests(DoubtCase):
    async def check_is_private(self, code, plugin, channel, member):
        setup = Setup(files=(("sample.py", code),))
        node = self.start_node(setup, CHANNELS, {"handlers": {"plugins": [f"sample:{plugin}"]}})
        writer, insider, outsider = [await self.connect(node, user=user) for user in (member, member, "eve")]

        async def publish():
            await writer.publish(channel, "secret")

        await publish()
        self.assertEqual(await ways_into(insider, channel, publish), WAYS_BY_NAME)
        self.assertEqual(await ways_into(outsider, channel, publish), set())

    async def test_moderation_example(self):
        require("checkout")
        code = (EXAMPLES / "chat_moderation.py").read_text("utf-8")
        await self.check_is_private(code, "ChatModeration", "room.staff", "root")

    async def test_plugins_guide(self):
        sample = sample_with("guides/plugins.md", "def before_read")
        await self.check_is_private(sample.code, "Staff", "staff.news", "ann")
