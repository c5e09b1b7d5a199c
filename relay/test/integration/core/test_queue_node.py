"""Tests that SQLite-backed queues survive when their node is killed and restarted while clients keep running."""

from __future__ import annotations

import asyncio
import signal

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import Client, connect
from relay.client.options import ClientOptions
from relay.client.queues import Delivery
from relay.errors import RelayError
from relay.test.support.servers.node_process import NodeProcess

MESSAGES = 300
CREDITS = 20
WAIT_S = 40.0
RECONNECTING = ClientOptions(backoff_s_max=0.2, request_timeout_s=WAIT_S)


class KilledNodeTests(SynchronousTestCase):
    def setUp(self):
        self.node = NodeProcess(
            {
                "queues": [{"pattern": "**", "backoff_s_min": 0, "deliveries_max": 3}],
                "pushes": [{"pattern": "mail", "inbox": "away"}],
            }
        )
        self.addCleanup(self.node.close)
        self.node.start()

    def kill(self) -> None:
        assert self.node.process is not None
        self.node.signal(signal.SIGKILL)
        self.node.process.wait()

    def test_nothing_is_lost(self):
        """Acknowledged messages survive the kill, and confirmed acks are not redelivered.

        The consumer resumes by itself, and a repeated idempotency key is stored once.
        """
        asyncio.run(asyncio.wait_for(self.work_through_a_kill(), WAIT_S * 2))

    async def work_through_a_kill(self) -> None:
        confirmed_acks: set[int] = set()
        seen: dict[int, int] = {}
        answered: set[int] = set()
        acking: set[int] = set()
        cut_off: set[int] = set()

        async def work(delivery: Delivery) -> None:
            self.assertNotIn(delivery.value, confirmed_acks, "an answered ack came again")
            seen[delivery.value] = seen.get(delivery.value, 0) + 1
            acking.add(delivery.value)
            try:
                await delivery.ack()
                confirmed_acks.add(delivery.value)
            except RelayError:
                cut_off.add(delivery.value)
            acking.discard(delivery.value)

        async def put(client: Client, number: int) -> None:
            # With a key the client itself sends it again; the node stores it once.
            await client.enqueue("jobs", number, idempotency_key=f"n{number}")
            answered.add(number)

        async with (
            await connect(self.node.tcp, user="ann", options=RECONNECTING) as producer,
            await connect(self.node.tcp, user="bob", options=RECONNECTING) as worker,
        ):
            await worker.consume("jobs", work, credits=CREDITS, ack="explicit")
            first = [asyncio.ensure_future(put(producer, number)) for number in range(MESSAGES // 2)]
            await asyncio.gather(*first)
            second = [asyncio.ensure_future(put(producer, number)) for number in range(MESSAGES // 2, MESSAGES)]
            await asyncio.sleep(0)
            await asyncio.to_thread(self.kill)
            await asyncio.to_thread(self.node.start)
            await asyncio.gather(*second)
            while (info := await producer.queue("jobs", "info"))["waiting"]:
                self.assertEqual(info["dead"], 0)
            while acking:  # noqa: ASYNC110 - the answers to the last
                await asyncio.sleep(0.01)
            self.assertEqual((answered, set(seen)), (set(range(MESSAGES)),) * 2)
            # An ack makes room for the next message before it is stored, so more than CREDITS may be cut off.
            self.assertEqual(confirmed_acks | cut_off, set(range(MESSAGES)))
            self.assertGreater(len(confirmed_acks), MESSAGES // 2)

    def test_queue_state_survives_kill(self):
        """Covers delivery counts, dead messages, a pause, an inbox and scheduled messages."""

        async def before() -> None:
            async with await connect(self.node.tcp, user="ann") as ann:
                self.assertEqual((await ann.push("mail", "hello", user="bob")).offset, 1)
                held = await ann.consume("jobs", credits=2)
                for value in ("bad", "again"):
                    await ann.enqueue("jobs", value)
                await (await anext(held)).nack(dead=True, reason="no good")
                await (await anext(held)).nack(delay_s=0.001)
                await ann.queue("jobs", "pause")

        async def after() -> None:
            async with (
                await connect(self.node.tcp, user="ann") as ann,
                await connect(self.node.tcp, user="bob") as bob,
            ):
                inbox = await anext(await bob.consume("$inbox"))
                self.assertEqual((inbox.value, inbox.sender_user), ("hello", "ann"))
                info = await ann.queue("jobs", "info")
                self.assertEqual((info["waiting"], info["dead"], info["paused"]), (1, 1, True))
                (dead,) = (await ann.queue("jobs", "dead"))["messages"]
                self.assertEqual((dead["reason"], dead["deliveries"]), ("no good", 1))
                held = await ann.consume("jobs", credits=2)
                await ann.queue("jobs", "resume")
                await ann.queue("jobs", "requeue")
                deliveries = sorted(
                    [(delivery.value, delivery.deliveries) for delivery in [await anext(held), await anext(held)]]
                )
                self.assertEqual(deliveries[1], ("bad", 1))
                self.assertGreaterEqual(deliveries[0], ("again", 2))

        asyncio.run(asyncio.wait_for(before(), WAIT_S))
        self.kill()
        self.node.start()
        asyncio.run(asyncio.wait_for(after(), WAIT_S))
        metrics = self.node.metrics()
        self.assertEqual((metrics["relay_queues"], metrics["relay_queue_delivered_total"]), (2, 3))
        self.assertFalse([name for name in metrics if name.startswith("relay_cluster")])
        self.assertEqual(self.node.stop(), 0)
