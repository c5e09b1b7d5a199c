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

TIMEOUT_S: Final = 20

native_url, url, ticket, *forms = sys.argv[1:]


class Recorder(SubscriptionEventHandler):  # type: ignore[misc]  # it has no types
    """Records a subscription's events and state changes."""

    def __init__(self) -> None:
        self.events: asyncio.Queue[Any] = asyncio.Queue()
        self.states: list[tuple[bool, bool]] = []
        self.resubscribing = asyncio.Event()

    async def on_publication(self, ctx: PublicationContext) -> None:
        data = ctx.pub.data
        self.events.put_nowait(json.loads(data) if isinstance(data, bytes) else data)

    async def on_subscribed(self, ctx: SubscribedContext) -> None:
        self.states.append((ctx.was_recovering, ctx.recovered))

    async def on_subscribing(self, ctx: SubscribingContext) -> None:
        if self.states:
            self.resubscribing.set()


def assert_equal(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise AssertionError(f"{what}: {actual!r}, expected {expected!r}")


async def scenario(form: str) -> None:
    protobuf = form == "protobuf"

    def body(value: object) -> Any:
        return json.dumps(value).encode() if protobuf else value

    native = await connect(native_url, user="ann")
    client = Client(url, token=ticket, use_protobuf=protobuf, min_reconnect_delay=0.05, max_reconnect_delay=0.1)
    await client.connect()
    recorder = Recorder()
    channel = f"kept:python:{form}"
    name = channel.replace(":", ".")
    subscription = client.new_subscription(channel, recorder, recoverable=True, positioned=True)
    await subscription.subscribe()
    await subscription.ready()
    await native.publish(name, {"a": 1})
    await subscription.publish(body(["é"]))
    assert_equal([await recorder.events.get() for _ in range(2)], [{"a": 1}, ["é"]], "events")
    print(f"{form}: events")

    client._conn.transport.abort()  # as when the network breaks
    await recorder.resubscribing.wait()
    await native.publish(name, 3)
    assert_equal(await recorder.events.get(), 3, "the missed one")
    assert_equal(recorder.states, [(False, False), (True, True)], "states")
    print(f"{form}: recovery")

    history = await client.history(channel, limit=2)
    assert_equal([history.offset, [publication.offset for publication in history.publications]], [3, [1, 2]], "history")
    clients = (await client.presence(channel)).clients
    assert_equal([info.user for info in clients.values()], ["joe"], "presence")
    stats = await client.presence_stats(channel)
    assert_equal([stats.num_clients, stats.num_users], [1, 1], "presence_stats")
    await native.register(f"double.{form}", lambda call: call.value * 2)
    result = (await client.rpc(f"double:{form}", body(21))).data
    assert_equal(json.loads(result) if protobuf else result, 42, "rpc")
    try:
        await client.rpc("nobody", body(None))
    except CentrifugeError as error:
        assert_equal(getattr(error, "code", None), 104, "nobody")
    print(f"{form}: history, presence, calls")
    await client.disconnect()
    await native.close()


async def main() -> None:
    for form in forms:
        await asyncio.wait_for(scenario(form), TIMEOUT_S)
    print("ok")


if __name__ == "__main__":
    asyncio.run(main())
