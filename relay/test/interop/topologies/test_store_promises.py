"""Checks, in each deployment, the promises that would disturb others: about full, new, silent or merged stores."""

import asyncio
import contextlib
import itertools
import shutil
import signal
from functools import partial

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.errors import Full, Gone
from relay.test.interop.topologies.behaviour import TIMEOUT_S, assert_equal, assert_receives, fails_with
from relay.test.interop.topologies.endpoints import SECRET
from relay.test.interop.topologies.fleet import FOUNDERS, Fleet
from relay.test.interop.topologies.promises.rooms import create_room_on
from relay.test.support.fixtures import mqtt
from relay.test.support.polling import until, until_response, when_available
from relay.test.support.requirements import require

VALUES_BYTES_MAX = 32_768


async def refused_value_leaves_the_previous_one(fleet):
    await fleet.a.publish("plain.door", "closed", flags=["retained"])
    assert await fails_with(Full, fleet.a.publish("plain.door", "x" * VALUES_BYTES_MAX, flags=["retained"]))
    await assert_receives(await fleet.a.subscribe("plain.door", retained=True), ["closed"])


async def write_keys_up_to(fleet, revision):
    async with await fleet.b.client() as client:
        for keys in (client.keys, client.key_group("orders")):
            for number in itertools.count():
                if await when_available(partial(keys.put, f"w/{number}", "x"), may_repeat=True) >= revision:
                    break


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
    await write_keys_up_to(fleet, max(watch.next_revision for watch in watches))
    for watch in watches:
        assert await fails_with(Gone, anext(watch))


async def list_says_that_it_lacks_a_silent_node(fleet):
    room = await create_room_on(fleet, fleet.c.node)
    with Backend(fleet.a.node.page, api_key=SECRET, timeout_s=TIMEOUT_S) as backend:
        list_rooms = partial(asyncio.to_thread, backend.list_rooms, room)
        await until_response(list_rooms, lambda rooms: rooms and not rooms.missing)
        fleet.c.node.signal(signal.SIGSTOP)
        try:
            await until(fleet.c.node.is_suspended, "the node to fall silent")
            assert (await list_rooms()).missing
        finally:
            fleet.c.node.signal(signal.SIGCONT)


async def import_into_a_running_cluster_replays_nothing(fleet):
    """``test_moves`` has the other kinds of import, which happen before any client is served."""
    single = Fleet("one", fleet.cleanup)
    await single.start()
    device = await single.a.mqtt_client("ann", clean=False)
    await asyncio.to_thread(device.request, mqtt.subscribe(1, "durable/imported", options=1))
    await single.a.publish("durable.imported", b"acknowledged")
    device.send(mqtt.ack(mqtt.PUBACK, (await asyncio.to_thread(device.receive)).id))
    await asyncio.to_thread(device.disconnect)
    await single.a.publish("durable.imported", b"waiting")  # This gives the session a position in the old epoch.
    await asyncio.to_thread(single.a.node.stop)

    await fleet.wait_until_well()
    number = FOUNDERS + 1
    joining = fleet.add_node(learner=number, data=single.a.node.config["data"])
    importer, _ = await asyncio.gather(joining, fleet.a.api("cluster.add", node=number, retry=True))
    await until(lambda: "imported this node's data" in importer.node.log, "the import", interval_s=0.1)
    device = await importer.mqtt_client("ann", clean=False)
    await asyncio.to_thread(device.receive)
    # This is confirmed only once the cluster has stored the session.
    await asyncio.to_thread(device.request, mqtt.subscribe(2, "plain/other", options=1))
    await asyncio.to_thread(importer.node.kill)

    async def is_taken_over():
        return (await fleet.a.api("session.list", user="ann", retry=True))["sessions"]

    await until(is_taken_over, "the session's takeover", interval_s=0.5)
    device = await fleet.a.mqtt_client("ann", clean=False)
    await fleet.a.publish("durable.imported", b"new")
    assert_equal([(await asyncio.to_thread(device.receive)).payload for _ in range(2)], [b"waiting", b"new"])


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
        self.assert_promises_hold(
            "cluster",
            watches_end_with_their_store,
            list_says_that_it_lacks_a_silent_node,
            import_into_a_running_cluster_replays_nothing,
        )

    def test_redis(self):
        self.assert_promises_hold("redis", watches_end_with_their_store, list_says_that_it_lacks_a_silent_node)

    def test_mesh(self):
        self.assert_promises_hold("mesh", list_says_that_it_lacks_a_silent_node)  # It has no keys.
