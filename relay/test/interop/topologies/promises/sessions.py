"""The promises about shared subscriptions and wills across a crash."""

import asyncio
import itertools
from functools import partial

from relay.dialects.mqtt import codec
from relay.dialects.wamp.codes import AUTHENTICATE, CALL, RESULT
from relay.test.campaigns.faults.clients import cancel
from relay.test.campaigns.mqtt_device import Device
from relay.test.interop.topologies.behaviour import (
    SETTLE_S,
    TIMEOUT_S,
    assert_becomes,
    assert_equal,
    assert_receives,
    behaviour,
)
from relay.test.interop.topologies.endpoints import HOST, new_user, token_for
from relay.test.interop.topologies.fleet import config_of
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.wamp_socket import WampSocket
from relay.test.support.polling import until

WILL_DELAY_S = 6
"""The time that a restarted program has for its birth message. On a slower machine, its will comes first."""


@behaviour("messages and calls", "outage")
async def shared_subscription_gets_each_confirmed_message_once(fleet):
    def start_device(topic_filter=""):
        user = new_user()
        dial = partial(asyncio.open_connection, HOST, fleet.a.port)
        device = Device(user, dial, topic_filter, user=user, password=token_for(user).encode())
        tasks[device] = asyncio.create_task(device.run())
        return device

    async def publish(numbers):
        for number in numbers:
            await publisher.publish("durable/shared/a", number, qos=2)
            await until(lambda: not publisher.out, timeout_s=10 * TIMEOUT_S, interval_s=0.01)

    tasks = {}
    fleet.cleanup.push_async_callback(cancel, tasks.values())
    publisher = start_device()
    members = [start_device("$share/workers/durable/shared/+") for _ in range(2)]
    await until(lambda: all(device.ready for device in tasks), "the devices", timeout_s=TIMEOUT_S)
    await cancel([tasks[member] for member in members])
    await publish(range(4))

    # With a shared store, the messages that are under way during the fault are a known limit.
    config = config_of(fleet.topology)
    has_own_store = config.cluster is None and config.store.kind != "redis"
    tasks["traffic"] = asyncio.create_task(publish(itertools.count(4) if has_own_store else ()))
    yield
    await cancel([tasks["traffic"]])
    for member in members:
        tasks[member] = asyncio.create_task(member.run())
    await until(lambda: not publisher.out, "the last acknowledgement", timeout_s=TIMEOUT_S)
    await assert_becomes(lambda: sorted(got for member in members for got, _ in member.got), publisher.acknowledged)
    await cancel(tasks.values())


@behaviour("messages and calls", "outage")
async def restored_will_does_not_follow_a_new_birth_message(fleet):
    async def start_program(endpoint, user):
        will = f"plain/status/{user}", b"offline", 1, True
        timing = {"properties": {codec.SESSION_EXPIRY: 30}, "will_properties": {codec.WILL_DELAY: WILL_DELAY_S}}
        program = await endpoint.mqtt_client(user, client_id=new_user(), level=mqtt.V5, will=will, **timing)
        birth = mqtt.publish(f"plain/status/{user}", b"online", 1, 1, level=mqtt.V5)
        await asyncio.to_thread(program.request, birth)

    restarted_user, absent_user = new_user(), new_user()
    for user in (restarted_user, absent_user):
        await start_program(fleet.a, user)
    yield
    await start_program(fleet.b, restarted_user)
    await asyncio.sleep(SETTLE_S)
    later_statuses = await fleet.a.subscribe(f"plain.status.{restarted_user}")
    absent_statuses = await fleet.a.subscribe(f"plain.status.{absent_user}", retained=True)
    await assert_becomes(lambda: set(absent_statuses), {"offline"})
    assert "offline" not in later_statuses


@behaviour("stored sessions and wills", "crash")
async def confirmed_testament_of_a_resumable_session_is_published(fleet):
    def leave_testament():
        user = new_user()
        client = WampSocket(fleet.changed.port, timeout_s=TIMEOUT_S)
        fleet.cleanup.callback(client.close)
        client.join(authid=user, authmethods=["ticket"], resumable=True)
        client.send(AUTHENTICATE, token_for(user), {})
        _, _, details = client.receive()
        assert details["resumable"]
        arguments = ["plain.bequest", ["gone"], {}], {"scope": "detached"}
        assert_equal(client.ask(CALL, {}, "wamp.session.add_testament", *arguments)[0], RESULT)

    values = await fleet.b.subscribe("plain.bequest")
    await asyncio.to_thread(leave_testament)
    yield
    await assert_receives(values, ["gone"])
