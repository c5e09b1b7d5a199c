"""Tries every way in which relay's Python client can read a channel, for the tests of samples that keep one private.

Call ``ways_into`` for a user who may read the channel too. That shows that the sample's configuration has the ways
that the test expects an outsider to lack.
"""

import contextlib

from relay.errors import Denied, Unsupported

WAYS_BY_NAME = frozenset(("name", "group", "history", "recovery", "last value", "view", "members"))
"""The ways that name the channel. The others use a pattern."""


def patterns_for(channel):
    """Return the patterns that a curious user would try: each segment as ``*``, and each tail as ``**``."""
    segments = channel.split(".")
    patterns = [".".join([*segments[:index], "*", *segments[index + 1 :]]) for index in range(len(segments))]
    return patterns + [".".join([*segments[:index], "**"]) for index in range(len(segments))]


async def ways_into(client, channel, publish):
    """Return the set of ways in which ``client`` can read ``channel``. It is empty if the channel is private.

    A request that names the channel counts if it is accepted, and a pattern if it reveals anything of the channel.

    Args:
        client: An asyncio client without subscriptions to the channel, on the node through which ``publish`` goes.
        publish: A coroutine function that causes a publication on the channel, and returns once that has happened.
    """

    async def subscribe(**options):
        subscription = await client.subscribe(channel, _ignore, on_end=_ignore, **options)
        await subscription.unsubscribe()

    async def view():
        (await client.last_values_view(channel)).close()

    requests = {
        "name": subscribe,
        "group": lambda: subscribe(group="outsiders"),
        "recovery": lambda: subscribe(last=10),
        "history": lambda: client.history(channel),
        "last value": lambda: client.last_values(channel),
        "view": view,
        "members": lambda: client.presence(channel),
    }
    ways = set()
    for way, request in requests.items():
        with contextlib.suppress(Denied, Unsupported):
            await request()
            ways.add(way)
    return ways | await _ways_by_pattern(client, channel, publish)


async def _ways_by_pattern(client, channel, publish):
    ways = set()
    subscriptions = []

    def listener_for(way):
        return lambda event: ways.add(way) if event.name == channel else None

    for pattern in patterns_for(channel):
        with contextlib.suppress(Denied):
            subscriptions.append(await client.subscribe(pattern, listener_for("pattern"), on_end=_ignore))
        with contextlib.suppress(Denied):
            group = f"outsiders{len(subscriptions)}"
            listener = listener_for("group with a pattern")
            subscriptions.append(await client.subscribe(pattern, listener, group=group, on_end=_ignore))

    await publish()

    # The replies to these requests follow the publication's events, so nothing has to be waited for.
    for pattern in patterns_for(channel):
        with contextlib.suppress(Denied):
            if any(event.name == channel for event in await client.last_values(pattern)):
                ways.add("last values of a pattern")
    for subscription in subscriptions:
        await subscription.unsubscribe()
    return ways


def _ignore(_):
    """Take an event, or the end of a subscription, which the client would otherwise log."""
