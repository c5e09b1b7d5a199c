"""Tests that records which cannot be decoded on one node of a Raft cluster are reported, and are lost nowhere.

``test_undecodable_records`` does the same for a single node and for Redis, where there is no other copy.
"""

import asyncio
from functools import partial
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.polling import until, when_available
from relay.test.support.servers.cluster_processes import cluster

PUBLICATION = "damaged publication"
LAST_VALUE = "damaged last value"
JOB = "damaged job"
KEY_VALUE = "damaged value of a key"
GARBAGE = b"\xc1"


def files_with(directory, mark):
    return [file for file in directory.iterdir() if file.is_file() and mark.encode() in file.read_bytes()]


def overwrite(directory, mark):
    for file in files_with(directory, mark):
        file.write_bytes(file.read_bytes().replace(mark.encode(), GARBAGE * len(mark)))


class UndecodableReplicaTests(SynchronousTestCase):
    def test_damage_on_one_node_stops_no_other(self):
        """The steps share one cluster, because starting it takes most of the time."""
        with cluster(channels=[{"pattern": "news", "history": {"kind": "durable"}}]) as self.nodes:
            self.victim = self.nodes.nodes[3]
            self.data = Path(self.victim.config["data"], "cluster")
            asyncio.run(self.store_records())
            asyncio.run(self.check_replicas_are_rebuilt())
            asyncio.run(self.check_log_stops_only_its_node())

    async def store_records(self):
        await self.nodes.founded("news")
        async with await connect(self.nodes.url(1)) as client:
            for write in (
                partial(client.keys.put, "key", KEY_VALUE),
                partial(client.publish, "news", PUBLICATION),
                partial(client.publish, "door", LAST_VALUE, flags=["retained"]),
                partial(client.enqueue, "mail", JOB),
            ):
                await when_available(write, may_repeat=True)

    async def check_replicas_are_rebuilt(self):
        slots = self.data / "slots"
        marks = (PUBLICATION, LAST_VALUE, JOB)
        await until(lambda: all(files_with(slots, mark) for mark in marks))
        self.assertEqual(self.victim.stop(), 0)
        replicas = {file.stem for mark in marks for file in files_with(slots, mark)}
        for mark in marks:
            overwrite(slots, mark)

        self.victim.start()
        await until(lambda: all(f"/{replica}.db has been rebuilt" in self.victim.log for replica in replicas))
        await until(lambda: files_with(self.data / "log", KEY_VALUE))
        self.assertEqual(self.victim.stop(), 0)
        self.assertEqual([mark for mark in marks if not files_with(slots, mark)], [])

    async def check_log_stops_only_its_node(self):
        overwrite(self.data / "log", KEY_VALUE)
        self.assertRaisesRegex(RuntimeError, r"\.wal: offset \d+: a record fails its checksum", self.victim.start)

        async with await connect(self.nodes.url(1)) as client:
            self.assertEqual((await when_available(partial(client.keys.get, "key"), may_repeat=True)).value, KEY_VALUE)
            await when_available(partial(client.keys.put, "later", ""), may_repeat=True)
            await when_available(partial(client.publish, "news", "later"), may_repeat=True)
