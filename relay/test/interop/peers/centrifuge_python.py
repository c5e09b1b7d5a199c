"""Checks that centrifuge-python interoperates with relay's client. Prints each check that passes, then "ok".

python -m relay.test.interop.peers.centrifuge_python NATIVE_URL CENTRIFUGE_URL TICKET json|protobuf ...
"""

from __future__ import annotations

import asyncio
import json
import sys
from typing import Any, Final

from centrifuge import (
    CentrifugeError,
    Client,
    PublicationContext,
    SubscribedContext,
    SubscribingContext,
    SubscriptionEventHandler,
)

from relay.client.aio import connect

GIVE_UP_S: Final = 20

native_url, url, ticket, *forms = sys.argv[1:]


class Heard(SubscriptionEventHandler):  # type: ignore[misc]  # it has no types
    """What a subscription got."""

    def __init__(self) -> None:
        self.got: asyncio.Queue[Any] = asyncio.Queue()
        self.states: list[tuple[bool, bool]] = []
        self.away = asyncio.Event()

    async def on_publication(self, ctx: PublicationContext) -> None:
        """An event."""
        data = ctx.pub.data
        self.got.put_nowait(json.loads(data) if isinstance(data, bytes) else data)

    async def on_subscribed(self, ctx: SubscribedContext) -> None:
        """In the channel, perhaps again."""
        self.states.append((ctx.was_recovering, ctx.recovered))

    async def on_subscribing(self, ctx: SubscribingContext) -> None:
        """Not in it."""
        if self.states:
            self.away.set()


def equal(found: object, wanted: object, what: str) -> None:
    """Raises where they differ."""
    if found != wanted:
        raise AssertionError(f"{what}: {found!r}, expected {wanted!r}")


async def scenario(form: str) -> None:
    """All of it in one form."""
    protobuf = form == "protobuf"

    def body(value: object) -> Any:
        return json.dumps(value).encode() if protobuf else value

    native = await connect(native_url, user="ann")
    client = Client(url, token=ticket, use_protobuf=protobuf, min_reconnect_delay=0.05, max_reconnect_delay=0.1)
    await client.connect()
    heard = Heard()
    channel = f"kept:python:{form}"
    name = channel.replace(":", ".")
    subscription = client.new_subscription(channel, heard, recoverable=True, positioned=True)
    await subscription.subscribe()
    await subscription.ready()
    await native.publish(name, {"a": 1})
    await subscription.publish(body(["é"]))
    equal([await heard.got.get() for _ in range(2)], [{"a": 1}, ["é"]], "events")
    print(f"{form}: events")

    client._conn.transport.abort()  # as when the network breaks
    await heard.away.wait()
    await native.publish(name, 3)
    equal(await heard.got.get(), 3, "the missed one")
    equal(heard.states, [(False, False), (True, True)], "states")
    print(f"{form}: recovery")

    history = await client.history(channel, limit=2)
    equal([history.offset, [each.offset for each in history.publications]], [3, [1, 2]], "history")
    clients = (await client.presence(channel)).clients
    equal([each.user for each in clients.values()], ["joe"], "presence")
    stats = await client.presence_stats(channel)
    equal([stats.num_clients, stats.num_users], [1, 1], "presence_stats")
    await native.register(f"double.{form}", lambda call: call.value * 2)
    found = (await client.rpc(f"double:{form}", body(21))).data
    equal(json.loads(found) if protobuf else found, 42, "rpc")
    try:
        await client.rpc("nobody", body(None))
    except CentrifugeError as error:
        equal(getattr(error, "code", None), 104, "nobody")
    print(f"{form}: history, presence, calls")
    await client.disconnect()
    await native.close()


async def main() -> None:
    """Each form."""
    for form in forms:
        await asyncio.wait_for(scenario(form), GIVE_UP_S)
    print("ok")


if __name__ == "__main__":
    asyncio.run(main())
