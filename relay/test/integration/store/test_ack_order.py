"""An ack that waits to share a commit is still stored before any later write."""

from relay.config import ChannelRule
from relay.config.history import ChannelHistory
from relay.core.queues import registry
from relay.test.support.fixtures.embedded import EmbeddedCase


class AckOrderTests(EmbeddedCase):
    async def test_ack_is_stored_once_a_later_publication_is(self):
        self.patch(registry, "ACK_DELAY_S", 3600)
        self.patch(registry.QueueRegistry, "may_ack_wait_for_put", lambda self, queue: True)
        self.start(channels=(ChannelRule(pattern="done", history=ChannelHistory(kind="durable")),))
        client = await self.connect()
        await client.enqueue("jobs", 1)
        job = await anext(await client.consume("jobs"))

        await job.ack(wait=False)
        self.assertEqual((await client.queue("jobs", "info"))["waiting"], 1)
        await client.publish("done", 1)
        self.assertEqual((await client.queue("jobs", "info"))["waiting"], 0)
