"""Checks, in each deployment, the promises about stores that need a fleet of their own: a full one, and a new one."""

import asyncio
import contextlib
import shutil
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.errors import Full, Gone
from relay.test.interop.topologies.behaviour import assert_receives, fails_with
from relay.test.interop.topologies.fleet import Fleet
from relay.test.support.polling import when_available
from relay.test.support.requirements import require

VALUES_BYTES_MAX = 32_768


async def refused_value_leaves_the_previous_one(fleet):
    await fleet.a.publish("plain.door", "closed", flags=["retained"])
    assert await fails_with(Full, fleet.a.publish("plain.door", "x" * VALUES_BYTES_MAX, flags=["retained"]))
    await assert_receives(await fleet.a.subscribe("plain.door", retained=True), ["closed"])


async def write_keys(fleet, count):
    async with await fleet.b.client() as client:
        for keys in (client.keys, client.key_group("orders")):
            for number in range(count):
                await when_available(partial(keys.put, f"w/{number}", "x"), may_repeat=True)


async def watches_end_with_their_store(fleet):
    """A watch makes no call while nobody iterates, so it cannot see the new store before that has overtaken it."""
    client = await fleet.a.client()
    watches = [client.keys.watch("w/"), client.key_group("orders").watch("w/")]
    for watch in watches:
        await fleet.cleanup.enter_async_context(watch)

    await asyncio.gather(*(asyncio.to_thread(node.stop) for node in fleet.nodes))
    for node in fleet.nodes:
        shutil.rmtree(node.config["data"])
        if "redis" in node.config:
            node.config["redis"]["prefix"] = "emptied"
    await fleet.start_again()
    await write_keys(fleet, max(watch.next_revision for watch in watches))
    for watch in watches:
        assert await fails_with(Gone, anext(watch))


class StorePromiseTests(SynchronousTestCase):
    def assert_promises_hold(self, topology, *checks):
        require("procfs")
        require("checkout")

        async def run():
            async with contextlib.AsyncExitStack() as cleanup:
                fleet = Fleet(topology, cleanup)
                fleet._settings["last_values"] = {"bytes_max": VALUES_BYTES_MAX}
                await fleet.start()
                for check in (refused_value_leaves_the_previous_one, *checks):
                    await asyncio.wait_for(check(fleet), 240)

        asyncio.run(run())

    def test_one(self):
        self.assert_promises_hold("one", watches_end_with_their_store)

    def test_workers(self):
        self.assert_promises_hold("workers", watches_end_with_their_store)

    def test_cluster(self):
        self.assert_promises_hold("cluster", watches_end_with_their_store)

    def test_redis(self):
        self.assert_promises_hold("redis", watches_end_with_their_store)

    def test_mesh(self):
        self.assert_promises_hold("mesh")  # It has no keys.
