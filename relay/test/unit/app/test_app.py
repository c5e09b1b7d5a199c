"""Tests for running handlers: errors, asynchronous results, cancellation, streamed replies and the context."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator
from typing import Any

import attrs
from twisted.internet.defer import CancelledError, Deferred

from relay.app import Context
from relay.app.replies import FORWARDED_CALLER_ID, GIVE_WAY_S, QUEUED_BYTES_MAX, REPLIES_PER_TURN_MAX
from relay.errors import (
    ApplicationError,
    BadBody,
    Cancelled,
    Denied,
    FilterError,
    InternalError,
    NoProvider,
    Unavailable,
)
from relay.test.support.fixtures.app import AppTestCase, Point
from relay.wire import kinds
from relay.wire.message import Message

EXITS = (SystemExit, KeyboardInterrupt, asyncio.CancelledError, CancelledError)
"""Exceptions that would normally end a program or a coroutine."""


class Fails:
    def __init__(self) -> None:
        self.gate: Deferred[None] = Deferred()

    def denied(self) -> None:
        raise Denied("not you")

    def own(self) -> None:
        raise ApplicationError("no such room", app_code=1404, data={"room": 1})

    def broken(self) -> None:
        raise KeyError("secret detail")

    def deep(self) -> None:
        self.deep()

    async def later_own(self) -> None:
        await self.gate
        raise ApplicationError("later", app_code=1001)

    async def later_broken(self) -> None:
        await self.gate
        raise KeyError("secret detail")

    def exits(self, which: int) -> None:
        raise EXITS[which]

    async def exits_async(self, which: int) -> None:
        raise EXITS[which]

    async def exits_later(self, which: int) -> None:
        await self.gate
        raise EXITS[which]

    async def exits_streaming(self, which: int) -> AsyncIterator[int]:
        yield 1
        raise EXITS[which]

    async def cancelled_inside(self) -> None:
        waiting: Deferred[None] = Deferred()
        waiting.cancel()
        await waiting


class ErrorTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.handlers = Fails()
        self.app.add(self.handlers)

    def error(self, name: str) -> Any:
        answer = self.call(f"fails.{name}")
        if answer.error is None and not self.handlers.gate.called:
            self.handlers.gate.callback(None)
        return answer.error

    def test_relay_errors_reach_caller_unchanged(self):
        self.assertIsInstance(self.error("denied"), Denied)
        error = self.error("own")
        self.assertEqual((error.app_code, error.data, str(error)), (1404, {"room": 1}, "no such room"))
        error = self.error("later_own")
        self.assertEqual(error.app_code, 1001)
        self.assertEqual(self.flushLoggedErrors(), [])
        self.assertEqual(sum(self.app.errors.values()), 0)

    def test_other_errors_are_internal(self):
        for name in ("broken", "later_broken"):
            error = self.error(name)
            self.assertIsInstance(error, InternalError)
            self.assertEqual(error.outcome, "unknown")
            self.assertNotIn("secret", str(error))
            failures = self.flushLoggedErrors(KeyError)
            self.assertEqual(len(failures), 1)
            self.assertIn("secret detail", failures[0].getTraceback())
            self.assertEqual(self.app.errors[f"fails.{name}"], 1)

    def test_handler_exit_fails_only_its_call(self):
        for which, kind in enumerate(EXITS):
            for name in ("exits", "exits_async", "exits_later", "exits_streaming"):
                self.handlers.gate = Deferred()
                answer = self.call(f"fails.{name}", str(which).encode())
                self.handlers.gate.callback(None)
                self.assertIsInstance(answer.error, InternalError, (name, kind))
                self.clock.advance(2)  # so that each is logged
            self.assertRaises(InternalError, self.push, "fails.exits", str(which).encode())
            self.clock.advance(2)
            self.assertEqual(len(self.flushLoggedErrors(kind)), 5)

    def test_handler_error_log_is_rate_limited(self):
        for _ in range(100):
            self.error("broken")
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

        self.clock.advance(1)
        self.error("broken")
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual(self.app.errors["fails.broken"], 101)
        self.assertEqual(len(self.log_lines("99 more suppressed")), 1)

    def test_endless_recursion_fails_the_call(self):
        self.assertIsInstance(self.error("deep"), InternalError)
        self.assertEqual(len(self.flushLoggedErrors(RecursionError)), 1)

    def test_internal_cancellation_is_handler_error(self):
        self.assertIsInstance(self.error("cancelled_inside"), InternalError)
        self.assertEqual(len(self.flushLoggedErrors(CancelledError)), 1)

    def test_only_immediate_error_refuses_push(self):
        self.assertRaises(Denied, self.push, "fails.denied")
        self.assertRaises(InternalError, self.push, "fails.broken")
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

        self.push("fails.later_broken")
        self.push("fails.later_own")
        self.handlers.gate.callback(None)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual((self.app.errors["fails.later_broken"], self.app.running), (1, 0))
        self.assertEqual(self.flushLoggedErrors(), [])


class Waits:
    def __init__(self) -> None:
        self.gate: Deferred[str] = Deferred()
        self.seen: list[str] = []

    async def at_once(self) -> str:
        return "at once"

    async def later(self) -> str:
        try:
            return await self.gate
        except CancelledError:
            self.seen.append("cancelled")
            raise

    async def stubborn(self) -> str:
        try:
            await self.gate
        except CancelledError:
            self.seen.append("ignored")
        return "too late"

    def deferred(self) -> Deferred[str]:
        return self.gate

    async def asks(self, ctx: Context) -> str:
        point = await ctx.call("where", {"map": 1}, type=Point, deadline_s=2)
        return f"{point.x}/{point.y}"

    async def sleeps(self, ctx: Context, seconds: float) -> str:
        await ctx.sleep(seconds)
        return "awake"

    def blocks(self, ctx: Context) -> None:
        ctx._application.clock.advance(0.25)  # type: ignore[attr-defined]  # it is a Clock

    async def blocks_then_waits(self, ctx: Context) -> None:
        ctx._application.clock.advance(0.25)  # type: ignore[attr-defined]  # it is a Clock
        await ctx.sleep(1)


class WaitingTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.handlers = Waits()
        self.app.add(self.handlers)

    def test_pull_is_call(self):
        self.assertIs(Context.pull, Context.call)

    def test_coroutine_without_wait_replies_immediately(self):
        self.assertEqual(self.result("waits.at_once"), "at once")
        self.assertEqual(self.app.running, 0)

    def test_async_handler_replies_when_done(self):
        for name in ("later", "deferred"):
            self.handlers.gate = Deferred()
            answer = self.call(f"waits.{name}")
            self.assertEqual((answer.done, self.app.running), (False, 1))
            self.handlers.gate.callback("later")
            self.assertEqual(answer.replies, [(b"later", kinds.TEXT, False)])
            self.assertEqual(self.app.running, 0)

    def test_cancelled_with_its_caller(self):
        answer = self.call("waits.later")
        answer.cancel()
        self.assertEqual(self.handlers.seen, ["cancelled"])

        self.handlers.gate = Deferred()
        answer = self.call("waits.stubborn")
        answer.cancel()
        self.assertEqual(self.handlers.seen, ["cancelled", "ignored"])
        self.assertEqual((answer.replies, answer.error, self.app.running), ([], None, 0))
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_stop_cancels_handlers_and_refuses_calls(self):
        answer = self.call("waits.later")
        self.app.stop()
        self.assertIsInstance(answer.error, Unavailable)
        assert answer.error is not None
        self.assertEqual((answer.error.outcome, self.handlers.seen), ("unknown", ["cancelled"]))

        refused = self.call("waits.at_once").error
        assert isinstance(refused, Unavailable)
        self.assertEqual((refused.outcome, refused.temporary), ("not_done", True))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_running_is_bounded(self):
        answers = [self.call("waits.later") for _ in range(10)]
        error = self.call("waits.at_once").error
        assert isinstance(error, Unavailable)
        self.assertEqual((error.temporary, error.outcome), (True, "not_done"))
        self.assertRaises(Unavailable, self.push, "waits.at_once")

        answers[0].cancel()
        self.handlers.gate = Deferred()
        self.assertEqual(self.result("waits.at_once"), "at once")

    def test_handler_can_call_its_caller(self):
        answer = self.call("waits.asks")
        session, message, deadline_s, waiting = self.node.pulled[0]
        self.assertIs(session, self.session)
        self.assertEqual(
            (message.name, message.body, message.codec, deadline_s), ("where", b'{"map":1}', kinds.JSON, 2)
        )

        self.assertEqual(self.result("waits.at_once"), "at once")
        waiting.callback(Message(kinds.REPLY, "", b'{"x":3,"y":4}', kinds.JSON))
        self.assertEqual(answer.replies, [(b"3/4", kinds.TEXT, False)])

    def test_handler_sees_callers_bad_reply_or_error(self):
        for outcome, expected in [
            (Message(kinds.REPLY, "", b"[]", kinds.JSON), BadBody),
            (Message(kinds.REPLY, "", b"x", kinds.RAW, 0, 0, {kinds.FILTERS: (1,)}), FilterError),
        ]:
            answer = self.call("waits.asks")
            self.node.pulled[-1][3].callback(outcome)
            self.assertIsInstance(answer.error, expected)

        answer = self.call("waits.asks")
        self.node.pulled[-1][3].errback(Cancelled())
        self.assertIsInstance(answer.error, Cancelled)

    def test_cancel_reaches_the_question(self):
        """Cancelling a handler also cancels the call that it produced to its caller."""
        answer = self.call("waits.asks")
        answer.cancel()
        self.assertEqual(self.node.cancelled_calls, [self.node.pulled[0][3]])

    def test_sleeping_handler_blocks_nothing(self):
        answer = self.call("waits.sleeps", b"1.5")
        self.assertEqual(self.result("waits.at_once"), "at once")
        self.clock.advance(1.5)
        self.assertEqual(answer.replies, [(b'"awake"', kinds.JSON, False)])

    def test_blocking_handler_is_reported(self):
        self.call("waits.blocks")
        self.assertEqual(len(self.log_lines("slow: waits.blocks took 250 ms, and blocked the node for 250 ms")), 1)

        self.call("waits.sleeps", b"3")
        self.clock.advance(3)
        self.assertEqual(self.log_lines("waits.sleeps"), [])

        self.call("waits.blocks_then_waits")
        self.clock.advance(1)
        warning = "slow: waits.blocks_then_waits took 250 ms, and blocked the node for 250 ms"
        self.assertEqual(len(self.log_lines(warning)), 1)

    def test_calls_and_time_are_counted_by_route(self):
        for _ in range(3):
            self.call("waits.blocks")
        self.assertEqual(self.metrics.handler_calls["waits.blocks"], 3)
        self.assertEqual(self.metrics.handler_seconds["waits.blocks"], 0.75)


class Streams:
    def __init__(self) -> None:
        self.closed: list[str] = []
        self.produced = 0

    async def count(self, upto: int) -> Any:
        for number in range(upto):
            yield number

    async def paced(self, ctx: Context) -> Any:
        try:
            while True:
                yield self.produced
                self.produced += 1
                await ctx.sleep(1)
        finally:
            self.closed.append("paced")

    async def endless(self) -> Any:
        try:
            while True:
                self.produced += 1
                yield self.produced
        finally:
            self.closed.append("endless")

    async def breaks(self) -> Any:
        yield 1
        raise KeyError("x")


class StreamTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.handlers = Streams()
        self.app.add(self.handlers)

    def test_yielded_values_are_streamed_as_replies(self):
        answer = self.call("streams.count", b"2")
        self.assertEqual(answer.replies, [(b"0", kinds.JSON, True), (b"1", kinds.JSON, True), (b"", kinds.RAW, False)])
        answer = self.call("streams.count", b"0")
        self.assertEqual(answer.replies, [(b"", kinds.RAW, False)])

    def test_only_calls_can_stream_replies(self):
        self.assertRaises(NoProvider, self.push, "streams.count", b"2")

    def test_cancel_closes_the_generator(self):
        answer = self.call("streams.paced")
        self.clock.pump([1, 1])
        self.assertEqual([body for body, _, _ in answer.replies], [b"0", b"1", b"2"])

        answer.cancel()
        self.assertEqual((self.handlers.closed, self.app.running), (["paced"], 0))
        self.assertEqual(self.log_lines("slow: streams.paced took"), [], "a stream may last")

    def test_endless_generator_yields_to_reactor(self):
        answer = self.call("streams.endless")
        self.assertEqual(len(answer.replies), REPLIES_PER_TURN_MAX)
        self.clock.advance(GIVE_WAY_S)
        self.assertEqual(len(answer.replies), 2 * REPLIES_PER_TURN_MAX)

        answer.cancel()
        self.assertEqual(self.handlers.closed, ["endless"])
        self.clock.advance(1)
        self.assertEqual((len(answer.replies), self.clock.getDelayedCalls()), (2 * REPLIES_PER_TURN_MAX, []))

    def test_slow_caller_pauses_generator(self):
        peer = self.session.peer
        peer.queued = QUEUED_BYTES_MAX + 1
        answer = self.call("streams.endless")
        self.clock.pump([0.1] * 10)
        self.assertEqual(len(answer.replies), 1)

        self.session.peer = None
        self.clock.pump([0.1] * 10)
        self.assertEqual(len(answer.replies), 1)

        peer.queued = 0
        self.session.peer = peer
        self.clock.advance(0.1)
        self.assertEqual(len(answer.replies), REPLIES_PER_TURN_MAX)
        answer.cancel()

    def test_disconnected_caller_pauses_generator_whatever_its_authenticator_is_called(self):
        self.session.peer = None
        self.session.identity = attrs.evolve(self.session.identity, method="worker")
        self.assertEqual(len(self.call("streams.endless").replies), 1)

    def test_caller_on_another_worker_does_not_pause_generator(self):
        self.session.peer = None
        self.session.id = FORWARDED_CALLER_ID
        self.assertEqual(len(self.call("streams.endless").replies), REPLIES_PER_TURN_MAX)

    def test_error_ends_reply_stream(self):
        answer = self.call("streams.breaks")
        self.assertEqual(answer.replies, [(b"1", kinds.JSON, True)])
        self.assertIsInstance(answer.error, InternalError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)


class Speaks:
    async def everything(self, ctx: Context) -> list[Any]:
        await ctx.push("told", {"a": 1}, metadata={"m": "1"})
        reached = await ctx.publish("room.1", "text")
        also = await ctx.publish("room.1", b"raw", as_caller=True)
        pair = await ctx.push_user("bob", "told", None, device="phone")
        ctx.bind("carl")
        return [reached, also, *pair, ctx.user, ctx.metadata]

    async def uncounted(self, ctx: Context) -> None:
        await ctx.push_user("bob", "told", count=False)


class ContextTests(AppTestCase):
    def setUp(self):
        super().setUp()
        self.app.add(Speaks())

    def test_push_without_count_has_the_flag(self):
        self.call("speaks.uncounted", b"{}")
        [(_, _, _, message)] = self.node.pushed_to_users
        self.assertEqual(message.flags, kinds.NO_COUNT)

    def test_context_methods_reach_the_node(self):
        answer = self.call("speaks.everything", b"{}", fields={kinds.METADATA: {"k": "v"}})
        self.assertEqual(json.loads(answer.replies[0][0]), [3, 3, 2, 1, "carl", {"k": "v"}])

        session, pushed = self.node.pushed[0]
        self.assertIs(session, self.session)
        self.assertEqual(
            (pushed.kind, pushed.name, pushed.body, pushed.codec, pushed.fields),
            (kinds.PUSH, "told", b'{"a":1}', kinds.JSON, {kinds.METADATA: {"m": "1"}}),
        )

        (realm, first), (_, second) = self.node.published
        self.assertEqual(
            (realm, first.name, first.body, first.codec, first.sender),
            ("default", "room.1", b'"text"', kinds.JSON, None),
        )
        self.assertEqual((second.body, second.codec, second.sender), (b"raw", kinds.RAW, self.session.sender))

        realm, user, device, message = self.node.pushed_to_users[0]
        self.assertEqual(
            (realm, user, device, message.name, message.body), ("default", "bob", "phone", "told", b"null")
        )

    def test_publish_waits_for_storage(self):
        self.node.later = True
        answer = self.call("speaks.everything")
        self.assertEqual(json.loads(answer.replies[0][0])[:2], [3, 3])

    def test_handler_sends_in_callers_codec(self):
        self.call("speaks.everything", b"\x80", kinds.MSGPACK)
        self.assertEqual(self.node.pushed[0][1].codec, kinds.MSGPACK)
