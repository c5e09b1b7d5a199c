"""Checks that autobahn-python interoperates with relay's client. Prints "ok" or the failure.

    python -m relay.test.interop.peers.wamp_python NATIVE_URL TICKET URL[#SERIALIZER] ...

A ``URL`` may be ``ws://`` or ``rs://`` (RawSocket); without a serializer Autobahn offers those that it has.
"""

from __future__ import annotations

import json
import sys
import traceback
from functools import partial
from typing import Any

from autobahn.twisted.wamp import ApplicationRunner, ApplicationSession
from autobahn.wamp.exception import ApplicationError
from autobahn.wamp.serializer import CBORSerializer, JsonSerializer, MsgPackSerializer
from autobahn.wamp.types import CallOptions, EncodedPayload, PublishOptions, RegisterOptions
from twisted.internet import reactor
from twisted.internet.defer import Deferred

from relay.client.tx import connect
from relay.test.support.polling import until_twisted

SERIALIZERS = {
    "json": JsonSerializer,
    "msgpack": MsgPackSerializer,
    "cbor": CBORSerializer,
    "json.batched": partial(JsonSerializer, batched=True),
    "cbor.batched": partial(CBORSerializer, batched=True),
}
TIMEOUT_S = 30


class Session(ApplicationSession):  # type: ignore[misc]  # autobahn has no types
    """Fires the Deferred ``joined``. It joins as joe if it has a ticket."""

    def onConnect(self) -> None:
        ticket = self.config.extra["ticket"]
        self.join(self.config.realm, ["ticket"] if ticket else ["anonymous"], "joe" if ticket else None)

    def onChallenge(self, challenge: Any) -> str:
        return str(self.config.extra["ticket"])

    def onJoin(self, details: Any) -> None:
        self.config.extra["joined"].callback((self, details))

    def onLeave(self, details: Any) -> None:
        joined = self.config.extra["joined"]
        if not joined.called:
            joined.errback(ApplicationError(details.reason, details.message))
        self.disconnect()


class ResumingSession(ApplicationSession):  # type: ignore[misc]  # as above
    """Resumes its session after a reconnect. ``resumed`` records the outcome for each connection."""

    def __init__(self, config: Any = None) -> None:
        super().__init__(config)
        self.resume_state: tuple[int, str] | None = None
        self.resumed: list[bool] = []

    def onConnect(self) -> None:
        session, token = self.resume_state or (None, None)
        self.join("realm1", ["anonymous"], resumable=True, resume_session=session, resume_token=token)

    def onWelcome(self, msg: Any) -> None:
        """Store the resume token, which Autobahn does not do."""
        self.resume_state = msg.session, msg.resume_token
        self.resumed.append(bool(msg.resumed))


async def check_resume(url: str, publisher: Any, topic: str) -> None:
    """Check that a broken connection loses no events or handlers."""
    session = ResumingSession()
    await ApplicationRunner(url, "realm1").run(lambda _: session, start_reactor=False, auto_reconnect=True)
    await until_twisted(reactor, lambda: session.resumed)
    received: list[int] = []
    await session.subscribe(received.append, topic)
    acknowledged = PublishOptions(acknowledge=True)
    await publisher.publish(topic, 1, options=acknowledged)
    await until_twisted(reactor, lambda: received)
    session._transport.transport.abortConnection()
    await publisher.publish(topic, 2, options=acknowledged)
    await until_twisted(reactor, lambda: 2 in received)
    assert_equal(session.resumed, [False, True], "resumed")
    await publisher.publish(topic, 3, options=acknowledged)
    await until_twisted(reactor, lambda: 3 in received)
    session.leave()


class ReversingCodec:
    """A payload codec that reverses the bytes, so that the router cannot read them."""

    def encode(self, is_originating: bool, uri: str, args: Any = None, kwargs: Any = None) -> EncodedPayload:
        return EncodedPayload(json.dumps([args or [], kwargs or {}]).encode()[::-1], "x_upside", "json")

    def decode(self, is_originating: bool, uri: str, payload: EncodedPayload) -> tuple[str, Any, Any]:
        args, kwargs = json.loads(payload.payload[::-1])
        return uri, args, kwargs


async def open_session(url: str, serializer: str, ticket: str = "", realm: str = "realm1") -> Any:
    """Return a new session and its details."""
    extra: dict[str, Any] = {"joined": Deferred(), "ticket": ticket}
    serializers = [SERIALIZERS[serializer]()] if serializer else None
    runner = ApplicationRunner(url, realm, extra, serializers=serializers)
    await runner.run(Session, start_reactor=False)
    return await extra["joined"]


def assert_equal(actual: object, expected: object, what: str) -> None:
    if actual != expected:
        raise AssertionError(f"{what}: {actual!r}, expected {expected!r}")


async def failure(promise: Any) -> ApplicationError:
    """Return the error that ``promise`` must fail with."""
    try:
        result = await promise
    except ApplicationError as error:
        return error
    raise AssertionError(f"no error, but {result!r}")


async def scenario(url: str, native_url: str, ticket: str, prefix: str) -> None:
    url, _, serializer = url.partition("#")
    one, _ = await open_session(url, serializer)
    two, details = await open_session(url, serializer)
    native = await connect(reactor, native_url, user="ann")
    assert_equal(details.realm, "realm1", "realm")
    received: list[Any] = []
    native_events: list[Any] = []
    await one.subscribe(lambda *args, **kwargs: received.append((args, kwargs)), f"{prefix}.py")
    await native.subscribe(f"{prefix}.py", lambda event: native_events.append(event.value))
    acknowledged = PublishOptions(acknowledge=True)
    publication = await two.publish(f"{prefix}.py", "é", b"\0\xff", a=3, options=acknowledged)
    assert_equal(0 < publication.id <= 2**53, True, "publication")
    await two.publish(f"{prefix}.py", b"\0\xff", options=acknowledged)
    await two.publish(f"{prefix}.py", 1, options=PublishOptions(acknowledge=True, exclude=[one._session_id]))
    await native.publish(f"{prefix}.py", {"from": "relay"})
    await native.publish(f"{prefix}.py", b"\1\xfe")
    await until_twisted(reactor, lambda: len(received) == 4 and len(native_events) == 5)
    assert_equal(received[0], (("é", b"\0\xff"), {"a": 3}), "event")
    assert_equal(received[1:], [((b"\0\xff",), {}), (({"from": "relay"},), {}), ((b"\1\xfe",), {})], "events")
    assert_equal(native_events[1:], [b"\0\xff", 1, {"from": "relay"}, b"\1\xfe"], "events at relay's client")

    def fail() -> None:
        raise ApplicationError(f"{prefix}.no", "no", 1, k=2)

    def count(details: Any) -> int:
        for step in (1, 2):
            details.progress(step)
        return 3

    waits: list[Deferred[int]] = []

    def slow() -> Deferred[int]:
        waits.append(Deferred(lambda _: waits.clear()))
        return waits[0]

    await one.register(lambda a, b: a + b, f"{prefix}.add")
    await one.register(fail, f"{prefix}.fail")
    await one.register(count, f"{prefix}.count", options=RegisterOptions(details_arg="details"))
    await one.register(slow, f"{prefix}.slow")
    await native.register(f"{prefix}.native", lambda call: call.value * 2)
    assert_equal(await two.call(f"{prefix}.add", 2, 3), 5, "call")
    assert_equal(await two.call(f"{prefix}.native", 4), 8, "call of relay's client")
    assert_equal(
        (await native.pull(f"{prefix}.add", {"args": [1, 2]}, codec="wamp")).value, 3, "call by relay's client"
    )
    error = await failure(two.call(f"{prefix}.fail"))
    assert_equal((error.error, error.args, error.kwargs), (f"{prefix}.no", ("no", 1), {"k": 2}), "error")
    assert_equal((await failure(two.call(f"{prefix}.none"))).error, ApplicationError.NO_SUCH_PROCEDURE, "nobody")
    steps: list[int] = []
    assert_equal(await two.call(f"{prefix}.count", options=CallOptions(on_progress=steps.append)), 3, "last result")
    assert_equal(steps, [1, 2], "progress")
    error = await failure(two.call(f"{prefix}.slow", options=CallOptions(timeout=50)))
    assert_equal(error.error, "wamp.error.timeout", "timeout")
    await until_twisted(reactor, lambda: not waits)
    call = two.call(f"{prefix}.slow")
    await until_twisted(reactor, lambda: waits)
    call.cancel()
    await until_twisted(reactor, lambda: not waits)
    assert_equal(await two.call(f"{prefix}.add", 1, 1), 2, "after a cancel")

    one.set_payload_codec(ReversingCodec())
    two.set_payload_codec(ReversingCodec())
    await two.publish(f"{prefix}.py", "sealed", b=4, options=acknowledged)
    await until_twisted(reactor, lambda: len(received) == 5)
    assert_equal(received[4], (("sealed",), {"b": 4}), "sealed event")
    assert_equal(await two.call(f"{prefix}.add", 2, 4), 6, "sealed call")
    error = await failure(two.call(f"{prefix}.fail"))
    assert_equal((error.error, error.args, error.kwargs), (f"{prefix}.no", ("no", 1), {"k": 2}), "sealed error")

    if url.startswith("ws:") and not serializer:
        await check_resume(url, (await open_session(url, ""))[0], f"{prefix}.back")

    joe, details = await open_session(url, serializer, ticket)
    assert_equal((details.authid, details.authmethod), ("joe", "ticket"), "ticket")
    joe.leave()
    assert_equal(
        (await failure(open_session(url, serializer, "no"))).error, "wamp.error.authentication_failed", "wrong ticket"
    )
    assert_equal(
        (await failure(open_session(url, serializer, realm="nosuch"))).error, "wamp.error.no_such_realm", "wrong realm"
    )
    one.leave()
    two.leave()
    await native.close()


async def main() -> None:
    native_url, ticket, *urls = sys.argv[1:]
    try:
        for number, url in enumerate(urls):
            await scenario(url, native_url, ticket, f"com.example{number}")
        print("ok")
    except Exception:  # noqa: BLE001 - said, and then it ends
        print(traceback.format_exc())


if __name__ == "__main__":
    reactor.callLater(TIMEOUT_S, reactor.stop)
    Deferred.fromCoroutine(main()).addBoth(lambda _: reactor.stop())
    reactor.run()
