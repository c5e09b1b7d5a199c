"""Tests that acknowledged data stays available to every client when any node of a real cluster dies."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from functools import partial
from typing import Any, TypeVar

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
T = TypeVar("T")


class Work:
    """``put``: one message after the other, into all queues in turn; ``take``: done as they come."""

    def __init__(self, putting: Client, taking: Client) -> None:
        self.putting = putting
        self.taking = taking
        self.ending = False
        self.stored: list[tuple[str, int]] = []
        self.done: set[tuple[str, int]] = set()
        self.again = self.after_ack = self.refused = 0

    async def put(self) -> None:
        """Until ``proceed`` is done."""
        number = 0
        while not self.ending:
            number += 1
            queue = QUEUES[number % len(QUEUES)]
            try:
                await self.putting.enqueue(queue, number)
            except RelayError:
                self.refused += 1
            else:
                self.stored.append((queue, number))

    async def take(self, queue: str) -> None:
        """Acknowledge each, and wait until that is stored."""
        seen: set[int] = set()
        async for delivery in self.taking.consume(queue, ack="explicit", credits=10):
            self.again += delivery.value in seen
            self.after_ack += (queue, delivery.value) in self.done
            seen.add(delivery.value)
            await delivery.ack()
            self.done.add((queue, delivery.value))

    async def proceed(self) -> None:
        """Until every queue had more messages, put and done."""
        before = len(self.stored)
        await until(lambda: len(self.stored) > before + 10 * len(QUEUES))
        self.ending = True


class Nodes(SynchronousTestCase):
    """Real processes; one start for all, as it takes most of the time."""

    def test_clients_see_acknowledged_data_after_node_death(self):
        """Everything that clients see."""
        channels = [{"pattern": "kept.*", "history": {"kind": "durable"}}]
        with cluster(before=self.fill, channels=channels) as self.nodes:
            asyncio.run(self.scenario(self.nodes))

    def fill(self, nodes: ClusterProcesses) -> None:
        """The first node was on its own before, and has something."""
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
        self.before = append.offset, append.epoch

    async def scenario(self, nodes: ClusterProcesses) -> None:
        """In turn."""
        await nodes.founded(*CHANNELS)  # what is proposed before there are leaders may end with an unknown outcome
        async with await connect(nodes.url(1), user="ann") as ann, await connect(nodes.url(3), user="eve") as eve:
            for channel in CHANNELS:
                first = await when_available(partial(ann.publish, channel, 0))
                assert first is not None
                self.assertEqual(first.offset, 1)
            await self.take_over(eve)
            await self.share(ann, eve)
            async with await connect(nodes.url(2), user="ann") as also_ann:
                await self.queues(ann, also_ann, eve)
            await self.lose_a_node(nodes, ann, eve)
            await self.last_values(nodes, ann, eve)

    async def take_over(self, eve: Client) -> None:
        """What one node had before is there for the clients of another, under its old place."""
        await until_response(lambda: eve.history("kept.old"), lambda found: found.events)
        found = await eve.history("kept.old")
        self.assertEqual([(each.offset, each.value) for each in found.events], [(1, "before")])
        self.assertEqual((1, found.epoch), self.before)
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

    async def share(self, ann: Client, eve: Client) -> None:
        """One order and one offset for clients of both nodes; an answer to one is an answer for all."""
        here: list[Event] = []
        there: list[Event] = []
        await ann.subscribe("kept.0", here.append)
        await eve.subscribe("kept.0", there.append)
        answers = await asyncio.gather(*[each.publish("kept.0", n) for n in range(50) for each in (ann, eve)])
        self.assertEqual(sorted(each.offset for each in answers if each), list(range(2, 102)))
        await until(lambda: len(here) == len(there) == 100)
        self.assertEqual([(each.offset, each.value) for each in here], [(each.offset, each.value) for each in there])
        self.assertEqual([each.offset for each in here], list(range(2, 102)))
        last = await ann.publish("kept.0", "last")
        assert last is not None
        self.assertEqual((await eve.history("kept.0", after=100)).events[-1].value, "last")

    async def queues(self, ann: Client, also_ann: Client, eve: Client) -> None:
        """What is put on one node is taken on another, whichever leads the queue; what is not done comes again."""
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

    async def lose_a_node(self, nodes: ClusterProcesses, ann: Client, eve: Client) -> None:
        """While ann and eve publish, the node of bob is killed; each channel goes on, and bob misses nothing."""
        bob = await connect(nodes.url(2), user="bob")
        seen = {channel: await bob.history(channel, limit=1000) for channel in CHANNELS}
        stored: dict[str, list[tuple[int, int]]] = {channel: [] for channel in CHANNELS}
        refused: list[RelayError] = []
        ending = False

        async def publish(client: Client, channel: str, number: int) -> None:
            while not ending:
                number += 2
                try:
                    done = await client.publish(channel, number)
                except RelayError as error:
                    refused.append(error)
                else:
                    assert done is not None and done.offset is not None
                    stored[channel].append((done.offset, number))

        publishing = [
            asyncio.ensure_future(publish(client, channel, first))
            for channel in CHANNELS
            for first, client in enumerate((ann, eve))
        ]
        work = Work(ann, eve)
        publishing.append(asyncio.ensure_future(work.put()))
        taking = [asyncio.ensure_future(work.take(queue)) for queue in QUEUES]
        try:
            await until(lambda: all(len(each) > 10 for each in stored.values()) and len(work.done) > 50)
            nodes.nodes[2].signal(signal.SIGKILL)
            killed = time.monotonic()
            before = {channel: len(each) for channel, each in stored.items()}
            await until(lambda: all(len(stored[channel]) > before[channel] + 4 for channel in CHANNELS))
            took_ms = (time.monotonic() - killed) * 1000
            await work.proceed()
        finally:
            ending = work.ending = True
        await asyncio.gather(*publishing)
        await until(lambda: len(work.done) >= len(work.stored) or any(each.done() for each in taking))
        self.assertEqual([each.result() for each in taking if each.done()], [])  # raises what has ended one
        self.assertEqual(sorted(work.done), sorted(work.stored))
        print(f"\n{len(work.stored)} messages of queues, {work.again} delivered twice, {work.refused} refused")
        self.assertEqual((work.after_ack, work.refused), (0, 0))
        for each in taking:
            each.cancel()
        print(f"\n{took_ms:.0f} ms after the kill every channel had new publications, {len(refused)} were refused")
        self.assertEqual(refused, [])
        async with await connect(nodes.url(3), user="bob") as again_here:
            for channel in CHANNELS:
                missed: list[tuple[int | None, int]] = []
                since = seen[channel].events[-1].offset or 0, seen[channel].epoch
                subscription = await again_here.subscribe(channel, partial(_note, missed), since=since)
                self.assertIs(subscription.recovered, True)
                await until(partial(_are, missed, len(stored[channel])))
                self.assertEqual(missed, sorted(stored[channel]))
        await bob.close()

    async def last_values(self, nodes: ClusterProcesses, ann: Client, eve: Client) -> None:
        """A node that was away knows the last values of all channels when it is back, with and without history."""
        wanted = {f"pos.{n}": n for n in range(50)} | {"kept.0": "retained"}
        for name, body in wanted.items():
            await ann.publish(name, body, flags=("retained",))
        await eve.publish("pos.7", b"", flags=("retained",))
        del wanted["pos.7"]
        await asyncio.to_thread(nodes.nodes[2].start)
        async with await connect(nodes.url(2), user="bob") as bob:
            end = time.monotonic() + WAIT_S
            found: dict[str, Any] = {}
            while found != wanted and time.monotonic() < end:
                found = {each.name: each.value for each in await bob.last_values("**")}
            self.assertEqual(found, wanted)


def _note(missed: list[tuple[int | None, int]], event: Event) -> None:
    missed.append((event.offset, event.value))


def _are(missed: list[tuple[int | None, int]], count: int) -> bool:
    return len(missed) >= count
