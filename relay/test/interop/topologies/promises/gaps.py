"""The promise that a gap is announced, and that nothing is announced or discarded without one."""

import asyncio
import contextlib
from functools import partial

from relay.test.interop.topologies.behaviour import SETTLE_S, assert_equal, behaviour
from relay.test.interop.topologies.endpoints import new_user
from relay.test.support.fixtures import mqtt
from relay.test.support.polling import when_available

KINDS = ("memory", "durable")


async def _subscribe_to_wildcard(endpoint, user, **options):
    device = await endpoint.mqtt_client(user, **options)
    for packet_id, kind in enumerate(KINDS, 1):
        await asyncio.to_thread(device.request, mqtt.subscribe(packet_id, f"{kind}/{user}/#", options=1))
    return device


async def _publish(endpoint, channel, payload):
    await when_available(lambda: endpoint.publish(channel, payload, idempotency_key=payload.decode()), may_repeat=True)


async def _assert_receives_or_is_disconnected(device, payload):
    with contextlib.suppress(EOFError, ConnectionError):
        message = await asyncio.to_thread(device.receive)
        assert_equal(message.payload, payload)


@behaviour("histories", "crash")
async def pattern_misses_nothing_silently_in_a_crash(fleet):
    user = new_user()
    device = await _subscribe_to_wildcard(fleet.a, user)
    yield
    await _publish(fleet.b, f"durable.{user}.new", b"meanwhile")
    await _assert_receives_or_is_disconnected(device, b"meanwhile")


@behaviour("histories", "freeze")
async def pattern_misses_nothing_silently_on_a_frozen_node(fleet):
    users = {kind: new_user() for kind in KINDS}
    devices = [await _subscribe_to_wildcard(fleet.changed, user) for user in users.values()]
    yield
    for kind, user in users.items():
        await _publish(fleet.a, f"{kind}.{user}.new", b"meanwhile")
    yield
    for device in devices:
        await _assert_receives_or_is_disconnected(device, b"meanwhile")


@behaviour("messages and calls", "outage")
async def wildcard_session_keeps_its_messages_although_it_may_have_a_gap(fleet):
    user = new_user()
    device = await _subscribe_to_wildcard(fleet.a, user, clean=False)
    await asyncio.to_thread(device.disconnect)
    await _publish(fleet.a, f"durable.{user}.old", b"kept")
    await asyncio.sleep(SETTLE_S)
    yield
    device = await fleet.a.mqtt_client(user, clean=False)
    assert device.session_present
    assert_equal((await asyncio.to_thread(device.receive)).payload, b"kept")


@behaviour("keys and elections", "restart")
async def watches_continue_after_a_restart(fleet):
    user = new_user()
    client = await fleet.a.client()
    watches = {group: client.key_group(group).watch(user) for group in ("default", "orders")}
    for watch in watches.values():
        await fleet.cleanup.enter_async_context(watch)
    yield
    writer = await fleet.b.client()
    for group, watch in watches.items():
        await when_available(partial(writer.key_group(group).put, user, "1"), may_repeat=True)
        assert_equal((await anext(watch)).key, user)
