"""Tests that the MQTT sessions of a real relay 1.1.0 get all their messages after an upgrade that follows a crash."""

import asyncio
import contextlib
import sys
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.mqtt_device import Device
from relay.test.support.polling import until
from relay.test.support.releases import previous_python
from relay.test.support.requirements import require
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess

VERSION_1_1 = "b4b15d04a"
SETTINGS = {"channels": [{"pattern": "kept.*", "history": {"kind": "durable"}}]}
SEEN_TOPICS = [f"kept/seen-{index}" for index in range(4)]
NEW_TOPICS = [f"kept/new-{index}" for index in range(4)]
WAIT_S = 120


@contextlib.asynccontextmanager
async def connected(*devices):
    tasks = [asyncio.create_task(device.run()) for device in devices]
    try:
        await until(lambda: all(device.ready for device in devices), "the devices to connect", timeout_s=WAIT_S)
        yield
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def dial(node):
    return await asyncio.open_connection("127.0.0.1", node.stream)


class UpgradeCase(SynchronousTestCase):
    def setUp(self):
        require("history")
        self.topics = []

    def start(self, nodes, python):
        for node in nodes:
            node.python = python
            node.start()

    async def publish(self, publisher, topics):
        """Send each topic a number, which is its index in ``self.topics``."""
        for topic in topics:
            self.topics.append(topic)
            await publisher.publish(topic, len(self.topics) - 1, qos=2)

    async def check_upgrade(self, nodes, victim, survivor):
        named = Device("named", partial(dial, victim), SEEN_TOPICS[0], more_filters=dict.fromkeys(SEEN_TOPICS, 2))
        wildcard = Device("wildcard", partial(dial, victim), "kept/#")
        offline = Device("offline", partial(dial, victim), "kept/+")
        publisher = Device("publisher", partial(dial, survivor))

        async with connected(offline):
            pass
        async with connected(publisher):
            async with connected(named, wildcard):
                await self.publish(publisher, SEEN_TOPICS)
                count = len(SEEN_TOPICS)
                await until(lambda: len(named.got) == len(wildcard.got) == count, "the messages", timeout_s=WAIT_S)

            # Until another node adopts the sessions, only the histories have these.
            victim.kill()
            await self.publish(publisher, NEW_TOPICS + SEEN_TOPICS)
            await until(lambda: not publisher.out, "the acknowledgements", timeout_s=WAIT_S)
            for node in nodes:
                node.kill()

        self.start(nodes, sys.executable)
        publisher = Device("new publisher", partial(dial, survivor))
        async with connected(publisher, named, wildcard, offline):
            await self.publish(publisher, SEEN_TOPICS)
            await self.assert_receives(named, SEEN_TOPICS)
            await self.assert_receives(wildcard, SEEN_TOPICS + NEW_TOPICS)
            await self.assert_receives(offline, SEEN_TOPICS + NEW_TOPICS)
        self.assertEqual([node.log.count("may have missed") for node in nodes], [0] * len(nodes))

    async def assert_receives(self, device, topics):
        """Check that a device gets each number of ``topics`` once, and those of each topic in order."""
        expected = [number for number, topic in enumerate(self.topics) if topic in topics]
        await until(lambda: dict(device.got).keys() >= set(expected), f"all for {device.name}", timeout_s=WAIT_S)
        received = [number for number, _ in device.got]
        by_topic = partial(sorted, key=self.topics.__getitem__)
        self.assertEqual((by_topic(received), device.sessions_lost), (by_topic(expected), 0))


class ClusterTests(UpgradeCase):
    def test_sessions_get_all_their_messages(self):
        cluster = ClusterProcesses(3, **SETTINGS)
        self.addCleanup(cluster.close)
        nodes = list(cluster.nodes.values())
        self.start(nodes, previous_python(VERSION_1_1))
        asyncio.run(self.check_upgrade(nodes, victim=nodes[2], survivor=nodes[0]))


class RedisTests(UpgradeCase):
    def test_sessions_get_all_their_messages(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        nodes = [
            NodeProcess(SETTINGS | {"store": {"kind": "redis"}, "redis": {"address": redis.address}}) for _ in range(2)
        ]
        for node in nodes:
            self.addCleanup(node.close)
        self.start(nodes, previous_python(VERSION_1_1))
        asyncio.run(self.check_upgrade(nodes, victim=nodes[1], survivor=nodes[0]))
