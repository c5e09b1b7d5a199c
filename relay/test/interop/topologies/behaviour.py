"""Declares behaviours, and provides the steps and assertions that they share."""

import asyncio
from collections.abc import Callable
from typing import NamedTuple

from relay.errors import Unauthenticated
from relay.test.interop.topologies.endpoints import Balancer, new_user
from relay.test.support.fixtures import mqtt
from relay.test.support.polling import until

SETTLE_S = 0.5
"""The time allowed for a duplicate to arrive, or for a background write to finish."""
TIMEOUT_S = 45


class Behaviour(NamedTuple):
    """``feature`` is a row of the table in ``deployments.md``, and ``phase`` says what happens to the fleet.

    The checks of the phases ``first``, ``exclusive`` and ``last`` would disturb others, so they run one at a time.
    """

    feature: str
    phase: str
    check: Callable


def behaviour(feature, phase="steady"):
    return lambda check: Behaviour(feature, phase, check)


def assert_equal(actual, expected):
    assert actual == expected, f"{actual!r} != {expected!r}"


async def assert_becomes(read, expected):
    """Wait until ``read()`` returns ``expected``, and check that it stays so."""
    await until(lambda: read() == expected, lambda: f"{read()} to be {expected}", timeout_s=TIMEOUT_S, interval_s=0.05)
    await asyncio.sleep(SETTLE_S)
    assert_equal(read(), expected)


async def assert_receives(values, expected):
    await assert_becomes(lambda: values, expected)


async def fails_with(error_class, awaitable, text=""):
    try:
        await awaitable
    except error_class as error:
        return text in str(error)
    return False


async def is_revoked(endpoint, token_id):
    return await fails_with(Unauthenticated, endpoint.client(claims={"jti": token_id}))


async def recover(endpoint, channel, position):
    """Subscribe from ``position``. Return the ``recovered`` flag, and the list that collects the values."""
    values = []
    client = await endpoint.client()
    since = position.offset, position.epoch
    subscription = await client.subscribe(channel, lambda event: values.append(event.value), since=since)
    return subscription.recovered, values


async def leave_mqtt_session(endpoint, publisher):
    """Leave a persistent session that has one undelivered message, and return its user."""
    user = new_user()
    device = await endpoint.mqtt_client(user, clean=False)
    await asyncio.to_thread(device.request, mqtt.subscribe(1, f"plain/{user}", options=1))
    await asyncio.to_thread(device.disconnect)
    await publisher.publish(f"plain.{user}", b"kept")
    await asyncio.sleep(SETTLE_S)
    return user


async def leave_mqtt_group(endpoint, topic_filter):
    """Leave a persistent session that is a member of a shared subscription, and return its user."""
    user = new_user()
    device = await endpoint.mqtt_client(user, clean=False)
    await asyncio.to_thread(device.request, mqtt.subscribe(1, topic_filter, options=1))
    await asyncio.to_thread(device.disconnect)
    return user


async def assert_mqtt_session_continues(endpoint, user):
    device = await endpoint.mqtt_client(user, clean=False)
    assert device.session_present
    message = await asyncio.to_thread(device.receive)
    assert_equal((message.topic, message.payload), (f"plain/{user}", b"kept"))


async def subscribe_through_balancer(first, second, channel):
    """Subscribe at ``first`` with a client that will reconnect to ``second``."""
    values = []
    balancer = await Balancer(first).start()
    client = await balancer.client()
    await client.subscribe(channel, lambda event: values.append(event.value))
    balancer.target = second
    return balancer, client, values
