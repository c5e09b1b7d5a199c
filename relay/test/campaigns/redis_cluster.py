"""Runs three nodes on a six-server Redis Cluster under load, through a failover and a resharding.

    python -m relay.test.campaigns.redis_cluster [--valkey] [--hang] [--channels 120] [--slots 2000] [--fill 3000]

Every node has publishers, which retry with an idempotency key, and two subscribers to all channels. The primary that
carries the links between the nodes is cut off from its replica and then killed, so that acknowledged publications are
really lost. Afterwards, ``redis-cli --cluster reshard`` moves slots between the other two shards.

One subscriber uses relay's client. Each of its events must follow the previous one, unless it was told of a gap. The
other uses MQTT, which cannot fetch missed messages, so it shows what the node itself delivers. It must receive exactly
the stored history, plus any publications that the failover rolled back.

``--hang`` suspends the primary instead of killing it, and resumes it after it has been replaced.
``--fill`` first stores 8 KiB in that many other channels, to show how the data is spread over the shards.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import os
import sys
import time
from collections import Counter, defaultdict
from zlib import crc32

from paho.mqtt import client as mqtt

from relay.client.aio import connect
from relay.errors import RelayError
from relay.redis.cluster import SLOTS, slot_of
from relay.redis.history import PARTITIONS
from relay.redis.transport import cluster_prefix
from relay.test.support.polling import until
from relay.test.support.servers.node_process import NodeProcess, report
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import WAIT_S, linked

NODES = 3
PUBLISHERS = 8
"""The number of concurrent publishers on each node."""
PAUSE_S = 0.02
FILL_BYTES = 8192
GAP = None
MUST_BE_ZERO = (
    "lost without a failover",
    "stored twice",
    "client: unreported gaps, repeats or disorder",
    "mqtt: channels that differ from history",
    "sessions lost",
)


def slot_of_channel(channel):
    return slot_of(str(crc32(f"default\0{channel}".encode()) % PARTITIONS))


class Subscribers:
    """The clients of one node.

    Attributes:
        events: For each channel, the events that relay's client received, with ``GAP`` where it was told of one.
        payloads: For each channel, the payloads that the MQTT client received.
    """

    def __init__(self):
        self.events = defaultdict(list)
        self.payloads = defaultdict(list)
        self.mqtt = mqtt.Client(mqtt.CallbackAPIVersion.VERSION2)
        self.mqtt.on_message = lambda _, __, message: self.payloads[message.topic.replace("/", ".")].append(
            message.payload
        )

    async def start(self, node, channels):
        self.client = await connect(node.tcp, on_recovered=self._recovered)
        self.session = self.client.welcome.session
        for channel in channels:
            await self.client.subscribe(channel, self.events[channel].append)
        confirmed = []
        self.mqtt.on_subscribe = lambda *_: confirmed.append(True)
        self.mqtt.connect("127.0.0.1", node.stream)
        for channel in channels:
            self.mqtt.subscribe(channel.replace(".", "/"))
        self.mqtt.loop_start()
        await until(lambda: len(confirmed) == len(channels), "the MQTT subscriptions")

    async def close(self):
        self.mqtt.disconnect()
        self.mqtt.loop_stop()
        await self.client.close()

    def _recovered(self, channel, recovered):
        if not recovered:
            self.events[channel].append(GAP)

    def caught_up(self, channel, last):
        """Return whether both clients have received the payload ``last``."""
        events = self.events[channel]
        return self.payloads[channel][-1:] == [last] and bool(events) and events[-1] and events[-1].value == last

    def violations(self, channel):
        """Count the events that neither follow their predecessor nor come after a reported gap, and repeated ones."""
        events = self.events[channel]
        wrong = 0
        for before, event in itertools.pairwise(events):
            if before is not GAP and event is not GAP:
                wrong += (event.epoch, event.offset) != (before.epoch, before.offset + 1)
        positions = [(event.epoch, event.offset) for event in events if event is not GAP]
        return wrong + len(positions) - len(set(positions)) + (events[0] is not GAP and events[0].offset != 1)

    def matches(self, channel, history, failed_over):
        """Return whether MQTT delivered ``history``, with at most one extra run of payloads after a failover."""
        payloads = self.payloads[channel]
        if not failed_over or len(payloads) <= len(history):
            return payloads == history
        common = next((at for at, entry in enumerate(history) if payloads[at] != entry), len(history))
        return payloads[common + len(payloads) - len(history) :] == history[common:]


class Load:
    """Publishes numbered payloads to each channel in turn, and records which ones were acknowledged."""

    def __init__(self, channels):
        self.acknowledged = defaultdict(list)
        self.retries = 0
        self.longest_wait_s = 0.0
        self.stopping = False
        self._channels = channels
        self._numbers = itertools.count()

    async def run(self, client):
        while not self.stopping:
            number = next(self._numbers)
            await self.publish(client, self._channels[number % len(self._channels)], b"%d" % number)
            await asyncio.sleep(PAUSE_S)

    async def publish(self, client, channel, payload):
        started = time.monotonic()
        while True:
            try:
                await client.publish(channel, payload, idempotency_key=payload.decode())
                break
            except RelayError as error:
                assert time.monotonic() < started + WAIT_S, f"cannot publish to {channel}: {error}"
                self.retries += 1
                await asyncio.sleep(5 * PAUSE_S)
        self.longest_wait_s = max(self.longest_wait_s, time.monotonic() - started)
        self.acknowledged[channel].append(payload)

    async def progress(self):
        """Wait for two more acknowledgements on every channel."""
        goals = {channel: len(self.acknowledged[channel]) + 2 for channel in self._channels}
        await until(lambda: all(len(self.acknowledged[name]) >= goal for name, goal in goals.items()), "publications")


async def stored_payloads(client, channel):
    payloads = []
    after = 0
    while True:
        page = await client.history(channel, after=after, limit=1000)
        payloads += [event.value for event in page.events]
        if not (after := page.next):
            return payloads


async def check_links(groups):
    """Wait until a plain publication, which travels over the links, reaches the other nodes."""
    received = set()
    for number, group in enumerate(groups):
        await group.client.subscribe("plain", lambda event, number=number: received.add(number))
    deadline = time.monotonic() + WAIT_S
    while len(received) < len(groups):
        assert time.monotonic() < deadline, "the links between the nodes did not recover"
        await groups[0].client.publish("plain", "hello")
        await asyncio.sleep(PAUSE_S)


def shard_sizes(cluster):
    """Return the bytes and the number of keys of each shard's primary."""
    return [(int(primary.info()["used_memory"]), primary.call("DBSIZE")) for primary in cluster.primaries]


async def exercise(cluster, nodes, groups, channel_count, slots, fill, hang):
    victim = cluster.shard_of(slot_of(cluster_prefix("relay:0")))
    source, target = (index for index in range(3) if index != victim)
    moving = range(SLOTS * source // 3, SLOTS * source // 3 + slots)
    # Include channels whose slots will move, however few slots that is.
    names = (f"kept.m{number}" for number in itertools.count())
    channels = [f"kept.{number}" for number in range(channel_count)]
    channels += itertools.islice((name for name in names if slot_of_channel(name) in moving), 4)
    failed_over = {channel for channel in channels if cluster.shard_of(slot_of_channel(channel)) == victim}
    for group, node in zip(groups, nodes, strict=True):
        await group.start(node, channels)
    clients = [group.client for group in groups]

    empty = shard_sizes(cluster)
    for first in range(0, fill, 100):
        numbers = range(first, min(fill, first + 100))
        await asyncio.gather(*(clients[n % NODES].publish(f"kept.fill{n}", os.urandom(FILL_BYTES)) for n in numbers))
    filled = shard_sizes(cluster)

    load = Load(channels)

    async def faults():
        await load.progress()
        cluster.cut_off_replica(victim)
        await load.progress()
        await asyncio.to_thread(cluster.fail_over, victim, hang)
        await load.progress()
        figures["longest wait in failover, s"], load.longest_wait_s = round(load.longest_wait_s, 2), 0.0
        figures["retries in failover"], load.retries = load.retries, 0
        await asyncio.to_thread(cluster.reshard, source, target, slots)
        await load.progress()
        load.stopping = True

    figures = {}
    await asyncio.gather(faults(), *(load.run(client) for client in clients for _ in range(PUBLISHERS)))
    figures |= {"longest wait in resharding, s": round(load.longest_wait_s, 2), "retries in resharding": load.retries}
    await check_links(groups)

    counts = Counter(dict.fromkeys(MUST_BE_ZERO, 0))
    for channel in channels:
        await load.publish(clients[0], channel, b"end")
        for group in groups:
            await until(lambda group=group, channel=channel: group.caught_up(channel, b"end"), f"the end of {channel}")
        history = await stored_payloads(clients[1], channel)
        lost = len(set(load.acknowledged[channel]) - set(history))
        counts["acknowledged"] += len(load.acknowledged[channel])
        counts["rolled back by the failover" if channel in failed_over else "lost without a failover"] += lost
        counts["stored twice"] += len(history) - len(set(history))
        for group in groups:
            gaps = group.events[channel].count(GAP)
            counts["delivered"] += len(group.events[channel]) - gaps + len(group.payloads[channel])
            counts["client: gaps reported"] += gaps
            counts["client: unreported gaps, repeats or disorder"] += group.violations(channel) + (lost and not gaps)
            counts["mqtt: channels that differ from history"] += not group.matches(
                channel, history, channel in failed_over
            )
    counts["sessions lost"] = sum(group.client.welcome.session != group.session for group in groups)
    figures |= {"channels": len(channels), "channels that failed over": len(failed_over)}
    figures |= {"channels that moved": sum(slot_of_channel(channel) in moving for channel in channels), **counts}
    for name, sizes in (("empty", empty), ("filled", filled), ("resharded", shard_sizes(cluster))):
        figures[f"shard MiB, {name}"] = [round(size / 2**20, 1) for size, _ in sizes]
        figures[f"shard keys, {name}"] = [keys for _, keys in sizes]
    return figures | {"ok": not any(counts[name] for name in MUST_BE_ZERO)}


def campaign(valkey=False, channels=120, slots=2000, fill=3000, hang=False):
    """Run the campaign with its own cluster and nodes, and return the figures."""

    async def run():
        groups = [Subscribers() for _ in nodes]
        try:
            return await exercise(cluster, nodes, groups, channels, slots, fill, hang)
        finally:
            for group in groups:
                if hasattr(group, "client"):
                    await group.close()

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(contextlib.closing(RedisClusterProcesses(valkey=valkey))).start()
        rule = {"pattern": "kept.*", "history": {"kind": "redis", "messages_max": 0, "bytes_max": 0}}
        nodes = [
            stack.enter_context(
                contextlib.closing(NodeProcess({"redis": {"address": server.address}, "channels": [rule]}))
            ).start()
            for server in cluster.primaries
        ]
        for node in nodes:
            node.wait_until(lambda node=node: linked(node) == NODES - 1)
        try:
            figures = asyncio.run(run())
        except AssertionError as error:
            raise AssertionError(f"{error}\n{nodes[0].log[-4000:]}") from error
        for node in nodes:
            assert "Traceback" not in node.log, node.log
        return figures


def main(arguments):
    parser = argparse.ArgumentParser(
        prog="python -m relay.test.campaigns.redis_cluster", description=__doc__.split("\n")[0]
    )
    parser.add_argument("--valkey", action="store_true", help="use Valkey from conda-forge instead of Redis")
    parser.add_argument("--hang", action="store_true", help="suspend the primary instead of killing it")
    parser.add_argument("--channels", type=int, default=120, help="channels under load")
    parser.add_argument("--slots", type=int, default=2000, help=f"slots to move, from 50 to {SLOTS // 4}")
    parser.add_argument("--fill", type=int, default=3000, help="other channels to store data in")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    if not 50 <= options.slots <= SLOTS // 4:
        parser.error(f"--slots must be from 50 to {SLOTS // 4}")
    return report(campaign(options.valkey, options.channels, options.slots, options.fill, options.hang), options.json)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
