"""Tests for plugin hooks: composition, order, rejections and isolation of failures."""

from __future__ import annotations

import asyncio
from typing import Any

from msgspec import structs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay import hooks as hooks_module
from relay.errors import ConfigError, Denied, Refused
from relay.hooks import HOOKS, Hooks
from relay.test.support.fakes_app import FakeNode, FakePeer, FakeSession
from relay.util import coroutines
from relay.wire import kinds
from relay.wire.message import Message


class Plugin:
    def __init__(self, name: str = "p", **hooks: Any) -> None:
        self.name = name
        self.__dict__.update(hooks)


def message(text: str = "") -> Message:
    return Message(kinds.PUBLISH, "room.1", text.encode())


def adding(text: str):
    """Return a hook that appends ``text`` to the body."""

    def hook(session: Any, original: Message) -> Message:
        return Message(original.kind, original.name, original.body + text.encode())

    return hook


def adding_later(text: str, gate: Deferred[None]):
    async def hook(session: Any, original: Message) -> Message:
        await gate
        return Message(original.kind, original.name, original.body + text.encode())

    return hook


class HooksTestCase(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.session = FakeSession()

    def hooks(self, *plugins: Plugin) -> Any:
        return Hooks(self.clock, 100, plugins)

    def log_lines(self, contains: str) -> list[str]:
        lines = [formatEvent(event) for event in self.events]
        return [line for line in lines if contains in line]

    def capture_log(self):
        self.events: list[Any] = []
        observer: Any = self.events.append
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)


class CompositionTests(HooksTestCase):
    def test_unimplemented_hook_is_none(self):
        hooks = self.hooks(Plugin(before_message=adding("a")))
        for name in HOOKS:
            if name != "before_message":
                self.assertIsNone(getattr(hooks, name), name)
        self.assertIsNotNone(hooks.before_message)

    def test_rewrites_are_chained_in_order(self):
        hooks = self.hooks(Plugin("a", before_publish=adding("a")), Plugin(), Plugin("b", before_publish=adding("b")))
        result = hooks.before_publish(self.session, message(">"))
        self.assertIsInstance(result, Message)
        self.assertEqual(result.body, b">ab")

    def test_returning_none_leaves_message_unchanged(self):
        hooks = self.hooks(Plugin(before_message=lambda s, m: None))
        original = message("x")
        self.assertIs(hooks.before_message(self.session, original), original)

    def test_coroutine_without_wait_returns_immediately(self):
        async def hook(session: Any, original: Message) -> Message:
            return message("new")

        hooks = self.hooks(Plugin(before_message=hook), Plugin("b", before_message=adding("b")))
        result = hooks.before_message(self.session, message())
        self.assertIsInstance(result, Message)
        self.assertEqual(result.body, b"newb")

    def test_suspended_coroutine_returns_deferred(self):
        gate: Deferred[None] = Deferred()
        hooks = self.hooks(
            Plugin("a", before_message=adding("a")),
            Plugin("b", before_message=adding_later("b", gate)),
            Plugin("c", before_message=adding_later("c", gate)),
            Plugin("d", before_message=adding("d")),
        )
        result = hooks.before_message(self.session, message())
        self.assertNoResult(result)
        gate.callback(None)
        self.assertEqual(self.successResultOf(result).body, b"abcd")

    def test_check_hooks_run_in_sequence(self):
        calls: list[Any] = []
        gate: Deferred[None] = Deferred()

        async def waits(*args: Any) -> None:
            calls.append("waits")
            await gate

        hooks = self.hooks(
            Plugin("a", accept=lambda peer: calls.append(peer.address)),
            Plugin("b", accept=waits, read_names=["room.*"], before_read=lambda *args: calls.append(args[1:])),
            Plugin("c", accept=lambda peer: calls.append("c")),
        )

        self.assertIsNone(hooks.before_read(self.session, "room.1"))
        self.assertEqual(calls, [("room.1",)])
        result = hooks.accept(FakePeer())
        self.assertNoResult(result)
        self.assertEqual(calls[1:], ["127.0.0.1", "waits"])

        gate.callback(None)
        self.assertIsNone(self.successResultOf(result))
        self.assertEqual(calls[3:], ["c"])


class RefusalTests(HooksTestCase):
    def test_relay_error_rejects_with_its_code(self):
        def hook(session: Any, original: Message) -> Message:
            raise Denied("not you")

        hooks = self.hooks(Plugin("mod", before_publish=hook), Plugin(before_publish=adding("never")))
        for _ in range(3):
            self.assertRaises(Denied, hooks.before_publish, self.session, message())
        self.assertEqual(hooks.errors["mod.before_publish"], 3)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_other_exception_rejects_message(self):
        def hook(session: Any, original: Message) -> Message:
            raise KeyError("secret detail")

        hooks = self.hooks(Plugin("mod", before_message=hook))
        for _ in range(5):
            error = self.assertRaises(Refused, hooks.before_message, self.session, message())
            self.assertNotIn("secret", str(error))
        self.assertEqual(hooks.errors["mod.before_message"], 5)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

        self.clock.advance(2)
        self.assertRaises(Refused, hooks.before_message, self.session, message())
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_exit_in_hook_rejects_message(self):
        for kind in (SystemExit, KeyboardInterrupt, asyncio.CancelledError):
            gate: Deferred[None] = Deferred()

            async def hook(session: Any, original: Message, gate: Any = gate, kind: Any = kind) -> Message:
                await gate
                raise kind

            result = self.hooks(Plugin("mod", before_message=hook)).before_message(self.session, message())
            gate.callback(None)
            self.failureResultOf(result, Refused)
            at_once = self.hooks(Plugin("mod", before_message=hook))
            self.assertRaises(Refused, at_once.before_message, self.session, message())
            self.assertEqual(len(self.flushLoggedErrors(kind)), 2)

    def test_exception_after_wait_rejects_message(self):
        gate: Deferred[None] = Deferred()

        async def hook(session: Any, original: Message) -> Message:
            await gate
            raise KeyError("x")

        hooks = self.hooks(Plugin("mod", before_message=hook))
        result = hooks.before_message(self.session, message())
        gate.callback(None)
        self.failureResultOf(result, Refused)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual(hooks.errors["mod.before_message"], 1)

    def test_invalid_result_rejects_message(self):
        hooks = self.hooks(Plugin("mod", before_message=lambda s, m: False, accept=lambda peer: False))
        self.failureResultOf(hooks.before_message(self.session, message()), Refused)
        self.failureResultOf(hooks.accept(FakePeer()), Refused)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 2)

    def test_lifecycle_errors_refuse_nothing(self):
        called: list[str] = []

        def bad(*args: Any) -> None:
            raise KeyError("x")

        async def also_bad(*args: Any) -> None:
            raise Denied("x")

        hooks = self.hooks(
            Plugin("a", session_started=bad, session_ended=also_bad, after_message=bad, session_resumed=bad, tick=bad),
            Plugin(
                "b",
                session_started=lambda s: called.append("started"),
                session_resumed=lambda s: called.append("resumed"),
                session_ended=lambda s, text: called.append(text),
                after_message=lambda s, m: called.append(m.name),
                tick=lambda now: called.append(str(now)),
            ),
        )

        hooks.session_started(self.session)
        hooks.session_resumed(self.session)
        hooks.after_message(self.session, message())
        hooks.tick(7.0)
        hooks.session_ended(self.session, "gone")
        self.assertEqual(called, ["started", "resumed", "room.1", "7.0", "gone"])
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 4)
        self.assertEqual(sum(hooks.errors.values()), 5)


class BackgroundTests(HooksTestCase):
    def test_stop_cancels_hooks_and_stops_plugins(self):
        seen: list[str] = []
        never: Deferred[None] = Deferred()

        async def hook(session: Any) -> None:
            try:
                await never
            except CancelledError:
                seen.append("cancelled")
                raise

        async def stop() -> None:
            seen.append("a stopped")

        hooks = self.hooks(Plugin("a", session_started=hook, stop=stop), Plugin("b", stop=lambda: seen.append("b")))
        hooks.session_started(self.session)
        self.successResultOf(Deferred.fromCoroutine(hooks.stop()))
        self.assertEqual(seen, ["cancelled", "b", "a stopped"])

    def test_background_is_bounded(self):
        self.patch(hooks_module, "BACKGROUND_MAX", 3)
        waiting: list[Deferred[None]] = []

        async def hook(session: Any) -> None:
            waiting.append(Deferred())
            await waiting[-1]

        hooks = self.hooks(Plugin("a", session_started=hook))
        for _ in range(5):
            hooks.session_started(self.session)
        self.assertEqual((len(waiting), hooks.errors["a.session_started"]), (3, 2))

        waiting[0].callback(None)
        hooks.session_started(self.session)
        self.assertEqual(len(waiting), 4)

    def test_ticks_at_a_pace_of_their_own(self):
        """A plugin with ``tick_s`` has its own timer, and the others share the node's tick."""
        fast: list[float] = []
        slow: list[float] = []
        hooks = self.hooks(Plugin("fast", tick=fast.append, tick_s=0.05), Plugin("slow", tick=slow.append))
        self.successResultOf(Deferred.fromCoroutine(hooks.start(FakeNode())))
        self.clock.pump([0.05] * 20)
        hooks.tick(1.0)
        self.assertEqual((len(fast), slow), (20, [1.0]))
        self.successResultOf(Deferred.fromCoroutine(hooks.stop()))
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_background_hook_is_slow_only_if_it_blocks(self):
        self.capture_log()
        gate: Deferred[None] = Deferred()

        async def hook(session: Any) -> None:
            await gate
            self.clock.advance(0.3)

        hooks = self.hooks(Plugin("a", session_started=hook))
        hooks.session_started(self.session)
        self.clock.advance(10)
        self.assertEqual(self.log_lines("slow"), [])
        gate.callback(None)
        self.assertEqual(len(self.log_lines("slow: a.session_started took 300 ms")), 1)

    def test_ticks_do_not_pile_up(self):
        waiting: list[Deferred[None]] = []

        async def tick(now_s: float) -> None:
            waiting.append(Deferred())
            await waiting[-1]

        hooks = self.hooks(Plugin("a", tick=tick))
        hooks.tick(1.0)
        hooks.tick(2.0)
        self.assertEqual(len(waiting), 1)

        waiting[0].callback(None)
        hooks.tick(3.0)
        self.assertEqual(len(waiting), 2)

    def test_failed_plugin_start_stops_earlier_plugins(self):
        seen: list[Any] = []
        node = FakeNode()

        def fails(node: Any) -> None:
            raise OSError("no such database")

        good = Plugin("good", start=seen.append, stop=lambda: seen.append("stopped"))
        self.successResultOf(Deferred.fromCoroutine(self.hooks(good, Plugin()).start(node)))
        self.assertEqual(seen, [node])

        bad = self.hooks(good, Plugin("bad", start=fails))
        error = self.failureResultOf(Deferred.fromCoroutine(bad.start(node)), ConfigError)
        self.assertIn("bad", str(error.value))
        self.successResultOf(Deferred.fromCoroutine(bad.stop()))
        self.assertEqual(seen, [node, node, "stopped"])
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)


class SlowTests(HooksTestCase):
    def setUp(self):
        super().setUp()
        self.capture_log()

    def test_blocking_hook_is_reported(self):
        def hook(session: Any, original: Message) -> None:
            self.clock.advance(0.25)

        hooks = self.hooks(Plugin("mod", before_message=hook))
        for _ in range(3):
            hooks.before_message(self.session, message())
        self.assertEqual(
            len(self.log_lines("slow: mod.before_message took 250 ms, and blocked the node for 250 ms")), 1
        )
        self.assertEqual(hooks.seconds["mod.before_message"], 0.75)

    def test_fast_hook_is_not_reported(self):
        hooks = self.hooks(Plugin("mod", before_message=lambda s, m: self.clock.advance(0.05)))
        hooks.before_message(self.session, message())
        self.assertEqual(self.log_lines("slow"), [])

    def test_slow_async_hook_is_reported_twice(self):
        """It is reported once while it is waiting, and again when it finishes."""
        gate: Deferred[None] = Deferred()
        hooks = self.hooks(Plugin("mod", before_message=adding_later("x", gate)))
        result = hooks.before_message(self.session, message())
        self.clock.advance(0.05)
        self.assertEqual(self.log_lines("slow"), [])

        self.clock.advance(0.05)
        self.assertEqual(len(self.log_lines("slow: mod.before_message is still running after 100 ms")), 1)
        self.clock.advance(10)
        self.assertEqual(len(self.log_lines("slow")), 1)

        gate.callback(None)
        self.successResultOf(result)
        self.assertEqual(
            len(self.log_lines("slow: mod.before_message took 10100 ms, and blocked the node for 0 ms")), 1
        )

    def test_short_wait_is_not_reported(self):
        gate: Deferred[None] = Deferred()
        hooks = self.hooks(Plugin("mod", before_message=adding_later("x", gate)))
        self.clock.advance(1)
        hooks.before_message(self.session, message())
        self.clock.advance(0.05)
        gate.callback(None)
        self.clock.pump([0.05] * 10)
        self.assertEqual(self.log_lines("slow"), [])
        self.assertEqual(self.clock.getDelayedCalls(), [])


class RunTests(SynchronousTestCase):
    """``coroutines.run_eagerly`` is ``Deferred.fromCoroutine`` without the Deferred, where none is needed."""

    def test_result_and_error_at_once(self):
        async def result() -> int:
            return 5

        async def error() -> int:
            raise KeyError("x")

        self.assertEqual(coroutines.run_eagerly(result()), 5)
        self.assertRaises(KeyError, coroutines.run_eagerly, error())

    def test_agrees_with_twisted(self):
        async def body(first: Deferred[int], second: Deferred[int], seen: list[Any]) -> Any:
            seen.append(await first)
            try:
                seen.append(await second)
            except CancelledError:
                seen.append("cancelled")
                raise
            except Exception as error:  # noqa: BLE001 - whatever it is
                seen.append(repr(error))
            return "end"

        def value(first: Deferred[int], second: Deferred[int], whole: Deferred[Any]) -> None:
            second.callback(2)
            first.callback(1)

        def failure(first: Deferred[int], second: Deferred[int], whole: Deferred[Any]) -> None:
            first.callback(1)
            second.errback(KeyError("k"))

        def cancel(first: Deferred[int], second: Deferred[int], whole: Deferred[Any]) -> None:
            first.callback(1)
            whole.cancel()

        def cancel_first(first: Deferred[int], second: Deferred[int], whole: Deferred[Any]) -> None:
            whole.cancel()

        for script in (value, failure, cancel, cancel_first):
            outcomes = []
            for start in (Deferred.fromCoroutine, coroutines.run_eagerly):
                first: Deferred[int] = Deferred()
                second: Deferred[int] = Deferred()
                seen: list[Any] = []
                whole: Any = start(body(first, second, seen))
                script(first, second, whole)
                ended: list[Any] = []
                whole.addBoth(lambda result, ended=ended: ended.append(repr(getattr(result, "value", result))))
                outcomes.append((seen, ended))
            self.assertEqual(outcomes[0], outcomes[1], script.__name__)
            self.assertEqual(len(outcomes[0][1]), 1)


def mask(session, message):
    return structs.replace(message, body=b"****")


class OriginalPayloadTests(SynchronousTestCase):
    """A WAMP client's message can carry its payload twice, and a hook replaces only the body."""

    def rewrite(self, hook_name, hook, fields):
        hooks = Hooks(Clock(), plugins=[Plugin(**{hook_name: hook})])
        return getattr(hooks, hook_name)(FakeSession(), Message(kinds.PUBLISH, "room.1", b"darn", fields=fields))

    def copies(self):
        """Yield fields with each form of the copy, beside other metadata."""
        for name in ("wamp.msgpack", "wamp.cbor"):
            yield {kinds.METADATA: {"language": "en", name: "ZGFybg=="}}
        yield {kinds.METADATA: {"language": "en"}, kinds.ORIGINAL: b"msgpackdarn"}

    def test_new_body_has_no_copy_of_the_old_one(self):
        for hook_name in ("before_publish", "before_message"):
            for fields in self.copies():
                self.assertEqual(self.rewrite(hook_name, mask, fields).fields, {kinds.METADATA: {"language": "en"}})

    def test_body_that_is_changed_in_place_has_no_copy_of_the_old_one(self):
        def returns_nothing(session, message):
            message.body = b"****"

        def returns_it(session, message):
            message.body = b"****"
            return message

        async def waits(session, message):
            message.body = b"****"

        for hook in (returns_nothing, returns_it, waits):
            for fields in self.copies():
                result = self.rewrite("before_publish", hook, fields)
                changed = result if isinstance(result, Message) else self.successResultOf(result)
                self.assertEqual((changed.body, changed.fields), (b"****", {kinds.METADATA: {"language": "en"}}))

    def test_hook_that_waits_before_it_replaces_the_body(self):
        replacement = Deferred()
        hooks = Hooks(Clock(), plugins=[Plugin(before_publish=lambda session, message: replacement)])
        sent = Message(kinds.PUBLISH, "room.1", b"darn", fields={kinds.ORIGINAL: b"msgpackdarn"})
        result = hooks.before_publish(FakeSession(), sent)
        replacement.callback(structs.replace(sent, body=b"****"))
        self.assertEqual(self.successResultOf(result).fields, {})

    def test_replacement_with_a_bytearray_gets_bytes(self):
        plugin = Plugin(before_publish=lambda session, sent: structs.replace(sent, body=bytearray(b"****")))
        result = Hooks(Clock(), plugins=[plugin]).before_publish(FakeSession(), message("darn"))
        self.assertEqual((type(result.body), result.body), (bytes, b"****"))

    def test_replacement_with_text_for_a_body_is_refused_and_reported(self):
        plugin = Plugin(before_publish=lambda session, sent: structs.replace(sent, body="****"))
        self.failureResultOf(Hooks(Clock(), plugins=[plugin]).before_publish(FakeSession(), message("darn")), Refused)
        (failure,) = self.flushLoggedErrors(TypeError)
        self.assertIn("must be bytes, not str", str(failure.value))

    def test_hook_that_follows_one_that_waits(self):
        waiting = Deferred()
        plugins = [Plugin("first", before_publish=lambda session, message: waiting), Plugin(before_publish=mask)]
        sent = Message(kinds.PUBLISH, "room.1", b"darn", fields={kinds.ORIGINAL: b"msgpackdarn"})
        result = Hooks(Clock(), plugins=plugins).before_publish(FakeSession(), sent)
        waiting.callback(None)
        self.assertEqual(self.successResultOf(result).fields, {})

    def test_unchanged_body_keeps_it(self):
        def rename(session, message):
            return structs.replace(message, name="room.2")

        for fields in self.copies():
            self.assertEqual(self.rewrite("before_publish", rename, fields).fields, fields)
