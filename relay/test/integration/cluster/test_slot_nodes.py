"""Tests that acknowledged data stays available to every client when any node of a real cluster dies."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from functools import partial
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.api import Client
from relay.client.events import Event
from relay.config.store import Store
from relay.errors import RelayError
from relay.interfaces.records import DEAD, HistoryAppend, QueuePut, QueueSettlement, Retention
from relay.store.sqlite.store import SqliteStore
from relay.test.support.polling import until, until_response, when_available
from relay.test.support.servers.cluster_processes import CHANNELS, QUEUES, ClusterProcesses, cluster
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message

WAIT_S = 30.0


class QueueWorkload:
    """Enqueues numbers into all queues in turn, and consumes and acknowledges them."""

    def __init__(self, putting: Client, taking: Client) -> None:
        self.producer = putting
        self.consumer = taking
        self.ending = False
        self.stored: list[tuple[str, int]] = []
        self.done: set[tuple[str, int]] = set()
        self.redelivered = self.after_ack = self.refused = 0

    async def put(self) -> None:
        number = 0
        while not self.ending:
            number += 1
            queue = QUEUES[number % len(QUEUES)]
            try:
                await self.producer.enqueue(queue, number)
            except RelayError:
                self.refused += 1
            else:
                self.stored.append((queue, number))

    async def take(self, queue: str) -> None:
        seen: set[int] = set()
        async for delivery in self.consumer.consume(queue, ack="explicit", credits=10):
            self.redelivered += delivery.value in seen
            self.after_ack += (queue, delivery.value) in self.done
            seen.add(delivery.value)
            await delivery.ack()
            self.done.add((queue, delivery.value))

    async def finish(self) -> None:
        """Wait until every queue has received more messages, and then stop the producer."""
        before = len(self.stored)
        await until(lambda: len(self.stored) > before + 10 * len(QUEUES))
        self.ending = True


class NodeTests(SynchronousTestCase):
    def test_clients_see_acknowledged_data_after_node_death(self):
        """The steps share one cluster, because starting it takes most of the time."""
        channels = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
        with cluster(before=self.store_old_data, channels=channels) as self.nodes:
            asyncio.run(self.scenario(self.nodes))

    def store_old_data(self, nodes: ClusterProcesses) -> None:
        """Give the first node data from an earlier run as a single node."""
        data = nodes.nodes[1].config["data"]
        store = SqliteStore(f"{data}/relay.db", Store(), lambda: int(time.time() * 1000), os.urandom)
        store.open()
        now_ms = int(time.time() * 1000)
        frame = encode_frame(Message(kinds.EVENT, "kept.old", b'"before"', kinds.JSON))
        append = HistoryAppend("default", "kept.old", frame, now_ms, Retention(10))
        store.history.append([append], lambda batch: None)
        frames = [encode_frame(Message(kinds.PUSH, "job", b"%d" % number, kinds.JSON)) for number in range(3)]
        store.queues.put([QueuePut("default", "old", frame, now_ms) for frame in frames], lambda batch: None)
        store.queues.settle([QueueSettlement("default", "old", 2, DEAD, 4, reason="broken")], None)
        store.run_once()
        store.stop()
        self.old_position = append.offset, append.epoch

    async def scenario(self, nodes: ClusterProcesses) -> None:
        await nodes.founded(*CHANNELS)  # earlier proposals could end with an unknown outcome
        async with await connect(nodes.url(1), user="ann") as ann, await connect(nodes.url(3), user="eve") as eve:
            for channel in CHANNELS:
                first = await when_available(partial(ann.publish, channel, 0))
                assert first is not None
                self.assertEqual(first.offset, 1)
            await self.check_old_data(eve)
            await self.check_shared_order(ann, eve)
            async with await connect(nodes.url(2), user="ann") as also_ann:
                await self.check_queues(ann, also_ann, eve)
            await self.check_node_loss(nodes, ann, eve)
            await self.check_last_values(nodes, ann, eve)

    async def check_old_data(self, eve: Client) -> None:
        """Check that the first node's old data is available through another node, at the same positions."""
        await until_response(lambda: eve.history("kept.old"), lambda page: page.events)
        old_page = await eve.history("kept.old")
        self.assertEqual([(event.offset, event.value) for event in old_page.events], [(1, "before")])
        self.assertEqual((1, old_page.epoch), self.old_position)
        await until_response(lambda: eve.queue("old", "info"), lambda info: (info["waiting"], info["dead"]) == (2, 1))
        consumption = eve.consume("old", ack="explicit", credits=1)
        taken = []
        async for delivery in consumption:
            taken.append(delivery.value)
            await delivery.ack()
            if len(taken) == 2:
                break
        await consumption.stop()
        self.assertEqual(taken, [0, 2])
        (dead,) = (await eve.queue("old", "dead"))["messages"]
        self.assertEqual((dead["reason"], dead["deliveries"]), ("broken", 4))

    async def check_shared_order(self, ann: Client, eve: Client) -> None:
        here: list[Event] = []
        there: list[Event] = []
        await ann.subscribe("kept.0", here.append)
        await eve.subscribe("kept.0", there.append)
        answers = await asyncio.gather(*[client.publish("kept.0", n) for n in range(50) for client in (ann, eve)])
        self.assertEqual(sorted(answer.offset for answer in answers if answer), list(range(2, 102)))
        await until(lambda: len(here) == len(there) == 100)
        self.assertEqual(
            [(event.offset, event.value) for event in here], [(event.offset, event.value) for event in there]
        )
        self.assertEqual([event.offset for event in here], list(range(2, 102)))
        last = await ann.publish("kept.0", "last")
        assert last is not None
        self.assertEqual((await eve.history("kept.0", after=100)).events[-1].value, "last")

    async def check_queues(self, ann: Client, also_ann: Client, eve: Client) -> None:
        for queue in QUEUES:
            put = await when_available(partial(ann.enqueue, queue, "first", idempotency_key="k"))
            same = await also_ann.enqueue(queue, "first", idempotency_key="k")
            self.assertEqual((put.offset, same.offset), (1, 1))
            await eve.enqueue(queue, "second")
            taken = []
            consumption = eve.consume(queue, ack="explicit", credits=2)
            async for delivery in consumption:
                taken.append((delivery.offset, delivery.value, delivery.deliveries))
                if delivery.deliveries == 1 and delivery.value == "first":
                    await delivery.nack(delay_s=0)
                    continue
                await delivery.ack()
                if len(taken) == 3:
                    break
            await consumption.stop()
            self.assertEqual(sorted(taken), [(1, "first", 1), (1, "first", 2), (2, "second", 1)])
            info = await ann.queue(queue, "info")
            self.assertEqual((info["waiting"], info["dead"]), (0, 0))

    async def check_node_loss(self, nodes: ClusterProcesses, ann: Client, eve: Client) -> None:
        """Kill Bob's node while Ann and Eve publish. Every channel continues, and Bob misses nothing."""
        bob = await connect(nodes.url(2), user="bob")
        seen = {channel: await bob.history(channel, limit=1000) for channel in CHANNELS}
        stored: dict[str, list[tuple[int, int]]] = {channel: [] for channel in CHANNELS}
        refused: list[RelayError] = []
        ending = False

        async def publish(client: Client, channel: str, number: int) -> None:
            while not ending:
                number += 2
                try:
                    published = await client.publish(channel, number)
                except RelayError as error:
                    refused.append(error)
                else:
                    assert published is not None and published.offset is not None
                    stored[channel].append((published.offset, number))

        publishing = [
            asyncio.ensure_future(publish(client, channel, first))
            for channel in CHANNELS
            for first, client in enumerate((ann, eve))
        ]
        work = QueueWorkload(ann, eve)
        publishing.append(asyncio.ensure_future(work.put()))
        taking = [asyncio.ensure_future(work.take(queue)) for queue in QUEUES]
        try:
            await until(lambda: all(len(publications) > 10 for publications in stored.values()) and len(work.done) > 50)
            nodes.nodes[2].signal(signal.SIGKILL)
            killed = time.monotonic()
            before = {channel: len(publications) for channel, publications in stored.items()}
            await until(lambda: all(len(stored[channel]) > before[channel] + 4 for channel in CHANNELS))
            took_ms = (time.monotonic() - killed) * 1000
            await work.finish()
        finally:
            ending = work.ending = True
        await asyncio.gather(*publishing)
        await until(lambda: len(work.done) >= len(work.stored) or any(task.done() for task in taking))
        self.assertEqual([task.result() for task in taking if task.done()], [])  # re-raises errors
        self.assertEqual(sorted(work.done), sorted(work.stored))
        print(f"\n{len(work.stored)} messages of queues, {work.redelivered} delivered twice, {work.refused} refused")
        self.assertEqual((work.after_ack, work.refused), (0, 0))
        for task in taking:
            task.cancel()
        print(f"\n{took_ms:.0f} ms after the kill every channel had new publications, {len(refused)} were refused")
        self.assertEqual(refused, [])
        async with await connect(nodes.url(3), user="bob") as again_here:
            for channel in CHANNELS:
                missed: list[tuple[int | None, int]] = []
                since = seen[channel].events[-1].offset or 0, seen[channel].epoch
                subscription = await again_here.subscribe(channel, partial(_record, missed), since=since)
                self.assertIs(subscription.recovered, True)
                await until(partial(_has_at_least, missed, len(stored[channel])))
                self.assertEqual(missed, sorted(stored[channel]))
        await bob.close()

    async def check_last_values(self, nodes: ClusterProcesses, ann: Client, eve: Client) -> None:
        """Check that a restarted node learns the last values of channels with and without history."""
        expected = {f"pos.{n}": n for n in range(50)} | {"kept.0": "retained"}
        for name, body in expected.items():
            await ann.publish(name, body, flags=("retained",))
        await eve.publish("pos.7", b"", flags=("retained",))
        del expected["pos.7"]
        await asyncio.to_thread(nodes.nodes[2].start)
        async with await connect(nodes.url(2), user="bob") as bob:
            end = time.monotonic() + WAIT_S
            values: dict[str, Any] = {}
            while values != expected and time.monotonic() < end:
                values = {event.name: event.value for event in await bob.last_values("**")}
            self.assertEqual(values, expected)


def _record(missed: list[tuple[int | None, int]], event: Event) -> None:
    missed.append((event.offset, event.value))


def _has_at_least(missed: list[tuple[int | None, int]], count: int) -> bool:
    return len(missed) >= count
