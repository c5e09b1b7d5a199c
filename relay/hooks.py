"""Combines the hooks of all plugins, so that the node has a single function to call for each hook.

If no plugin defines a hook, the node gets None instead of a function.

The node waits for the following hooks to finish. They may be asynchronous, and may raise an exception to reject the
connection or message.

    accept             a new connection
    before_message     every message from a session; returns a replacement message, or None to leave it unchanged
    before_publish     every publication; returns a replacement message, or None
    before_subscribe   a subscription; receives the session, the name and the subscribe message

The other hooks are notifications, whose errors are only logged: ``after_message``, ``session_started``,
``session_lost``, ``session_resumed``, ``session_ended`` and ``tick``. ``tick`` runs once a second, or every ``tick_s``
seconds if the plugin has that attribute.

A plugin can set ``message_names`` to a list of patterns. Its ``before_message``, ``before_publish`` and
``after_message`` hooks then run only for publications, pushes and calls whose names match one of the patterns. The
remaining messages need no call to this plugin, so relay's C code (the fast path) can still route them.

The application's hooks do not run for in-process sessions, so that a plugin's own client does not trigger them.

Plugins run in order, and each receives the message returned by the previous one. No Deferred is created unless a hook
actually suspends. If a hook raises a ``RelayError``, the client receives that error; any other exception becomes
``Refused``. In both cases, the error is counted in the metrics under the label ``PLUGIN.HOOK``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.errors import ConfigError, Refused, RelayError
from relay.hosting.call_timing import CallTimer
from relay.hosting.error_log import ErrorKind, ErrorLog
from relay.hosting.plugin_runner import EAGER, PluginRunner, asyncio_advice, runner_for
from relay.hosting.start_gate import NO_GATES, StartGate, StartGates
from relay.interfaces import INode, IPeer
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.names import matches

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

HOOKS: Final = (
    "accept",
    "before_message",
    "after_message",
    "before_subscribe",
    "before_publish",
    "session_started",
    "session_lost",
    "session_resumed",
    "session_ended",
    "tick",
)
AWAITED: Final = ("accept", "before_message", "before_subscribe", "before_publish")
"""The hooks whose result the node waits for. The others run in the background for as long as they need."""
MESSAGE_HOOKS: Final = ("before_message", "before_publish", "after_message")
# Maximum number of asynchronous notification hooks (such as session_ended) running at once.
BACKGROUND_MAX: Final = 10_000

log = Logger()

Result = Message | None
Rewrite = Callable[["Session", Message], "Message | Awaitable[Message]"]


class PluginHook:
    """Wraps one hook of one plugin to time it, count its errors and convert them to ``RelayError``."""

    __slots__ = ("_function", "_is_awaited", "_start", "_timer", "error_log", "label", "sees_in_process", "start_gate")

    def __init__(
        self,
        label: str,
        function: Callable[..., Any],
        operations: CallTimer,
        awaited: bool = True,
        runner: PluginRunner = EAGER,
    ) -> None:
        self._start = runner.start
        self.label = label
        self.error_log: ErrorLog | None = None
        """Where the hook's errors are kept for operators. It is None for a built-in plugin."""
        self.sees_in_process = False
        """Whether the hook also runs for in-process sessions."""
        self.start_gate: StartGate | None = None
        """The gate that holds the hook until its plugin has started, if any."""
        self._is_awaited = awaited
        self._function = runner.adapt(function)
        self._timer = operations

    def selects(self, kind: int, name: str) -> bool:
        """Return whether this message hook runs for the messages with this kind and name."""
        return True

    def __call__(self, *args: Any) -> Result | Deferred[Result]:
        """Call the hook and return its result, or a Deferred if the hook suspends."""
        # The first argument is the session, except in ``accept`` and ``tick``.
        if args and getattr(args[0], "is_in_process", False) and not self.sees_in_process:
            return None
        if self.start_gate is not None and not self.start_gate.is_open:
            return Deferred.fromCoroutine(self._call_once_started(self.start_gate, args))
        timer = self._timer
        started_at = timer.now()
        try:
            result = self._function(*args)
            if isinstance(result, CoroutineType):
                result = self._start(result, timer, self.label)
        except APPLICATION_EXCEPTIONS as error:
            timer.record_duration(self.label, timer.now() - started_at)
            raise self._error_for_client(error) from error

        # Fast path: a plain hook.
        if result is None or isinstance(result, Message):
            spent_s = timer.now() - started_at
            timer.record_duration(self.label, spent_s)
            if timer.on_hook is not None:
                timer.on_hook(self.label, args, result, spent_s)
            return result
        return Deferred.fromCoroutine(self._await_result(result, started_at, args))

    async def _call_once_started(self, gate: StartGate, args: tuple[Any, ...]) -> Result:
        await gate.wait(may_time_out=self._is_awaited)
        result = self(*args)
        return await result if isinstance(result, Deferred) else result

    async def _await_result(self, result: Any, started_at: float, args: tuple[Any, ...]) -> Result:
        timer = self._timer
        timed_call = None
        if self._is_awaited:
            timed_call = timer.begin(self.label, started_at)
        else:
            timer.record_duration(self.label, timer.now() - started_at)

        try:
            result = await result
            if result is not None and not isinstance(result, Message):
                raise TypeError(f"a hook must return a Message or None, not {type(result).__name__}")
        except CancelledError:
            raise
        except APPLICATION_EXCEPTIONS as error:
            raise self._error_for_client(error) from error
        finally:
            if timed_call is not None:
                timer.end(timed_call)

        if timer.on_hook is not None:
            timer.on_hook(self.label, args, result, timer.now() - started_at)
        return result

    def _error_for_client(self, error: BaseException) -> RelayError:
        """Return the error to send to the client. Must be called while ``error`` is being handled."""
        # A ``RelayError`` from an awaited hook is its answer to the client, not a fault.
        if self.error_log is not None and not (self._is_awaited and isinstance(error, RelayError)):
            plugin, _, hook = self.label.partition(".")
            self.error_log.record(plugin, ErrorKind.HOOK, hook, error)
        if isinstance(error, RelayError):
            self._timer.errors[self.label] += 1
            return error
        self._timer.record_failure(self.label, "the hook")
        return Refused(f"refused by {self.label.partition('.')[0]}")


class ScopedHook(PluginHook):
    """A message hook of a plugin that has ``message_names``. It ignores the messages that do not match."""

    __slots__ = ("_patterns",)

    def __init__(
        self,
        label: str,
        function: Callable[..., Any],
        operations: CallTimer,
        awaited: bool,
        patterns: Iterable[str],
        runner: PluginRunner = EAGER,
    ) -> None:
        super().__init__(label, function, operations, awaited, runner)
        self._patterns = tuple(patterns)

    def selects(self, kind: int, name: str) -> bool:
        if kind not in (kinds.PUBLISH, kinds.PUSH, kinds.PULL):
            return False
        return any(matches(pattern, name) for pattern in self._patterns)

    def __call__(self, *args: Any) -> Result | Deferred[Result]:
        message = args[1]
        # A call or push with a procedure field is routed by that field, so either name selects it.
        names = {message.name, message.get(kinds.PROCEDURE, message.name)}
        if any(self.selects(message.kind, name) for name in names):
            return super().__call__(*args)
        return None


class _SelectiveHook(PluginHook):
    """A message hook of a built-in plugin that tells the fast path which routes it must leave to Python."""

    __slots__ = ("_selects_route",)

    def __init__(
        self, label: str, function: Callable[..., Any], timer: CallTimer, selects_route: Callable[[int, str], bool]
    ) -> None:
        super().__init__(label, function, timer)
        self._selects_route = selects_route

    def selects(self, kind: int, name: str) -> bool:
        return self._selects_route(kind, name)


class Hooks:
    """The combined hooks of a node's plugins. Also starts and stops the plugins.

    Each hook is an attribute, which is None if no plugin defines it.

    Attributes:
        seconds: Time spent in each hook, by ``PLUGIN.HOOK`` label, for the metrics.
        errors: Number of errors in each hook, by the same label.
    """

    __slots__ = ("__dict__", "__weakref__", *MESSAGE_HOOKS)  # the fast path reads these slots

    def __init__(
        self,
        clock: IReactorTime,
        slow_operation_ms: int = 100,
        plugins: Iterable[Any] = (),
        start_gates: StartGates = NO_GATES,
        error_log: ErrorLog | None = None,
    ) -> None:
        # Plugins are typed as Any because all their hooks are optional (see IRelayPlugin).
        self._clock = clock
        self._start_gates = start_gates
        self._error_log = error_log
        self._timer = CallTimer(clock, slow_operation_ms)
        self._tick_loops: list[LoopingCall] = []
        self._built_in_ids: set[int] = set()
        self._started_ids: set[int] = set()
        self._background: set[Deferred[Any]] = set()
        self._ticking: set[PluginHook] = set()
        self.seconds = self._timer.seconds
        self.errors = self._timer.errors
        self.use(plugins)

    def use(self, plugins: Iterable[Any]) -> None:
        """Replace the current plugins with ``plugins`` and rebuild the hooks."""
        self._plugins = list(plugins)
        # Keyed by id(), because a plugin need not be hashable.
        self._runners = {id(plugin): runner_for(plugin, self._clock) for plugin in self._plugins}
        steps = {hook: self._collect_steps(hook, self._plugins) for hook in HOOKS}
        self.accept: Callable[[IPeer], Awaitable[None] | None] | None = self._combine_checks(steps["accept"])
        self.before_message: Rewrite | None = _combine_rewrites(steps["before_message"])
        self.before_publish: Rewrite | None = _combine_rewrites(steps["before_publish"])
        self.before_subscribe: Callable[[Session, str, Any], Awaitable[None] | None] | None = self._combine_checks(
            steps["before_subscribe"]
        )

        self.after_message: Callable[[Session, Message], None] | None = self._combine_notifications(
            steps["after_message"]
        )
        self.session_started: Callable[[Session], None] | None = self._combine_notifications(steps["session_started"])
        self.session_lost: Callable[[Session, str], None] | None = self._combine_notifications(steps["session_lost"])
        self.session_resumed: Callable[[Session], None] | None = self._combine_notifications(steps["session_resumed"])
        self.session_ended: Callable[[Session, str], None] | None = self._combine_notifications(steps["session_ended"])

        default_rate_plugins = [plugin for plugin in self._plugins if not hasattr(plugin, "tick_s")]
        self.tick: Callable[[float], None] | None = self._combine_ticks(
            self._collect_steps("tick", default_rate_plugins)
        )
        self._steps_by_hook = {getattr(self, hook): steps[hook] for hook in MESSAGE_HOOKS}

    def selects(self, kind: int, name: str) -> bool:
        """Return whether any hook runs for the messages with this kind and name."""
        hooks = (self.before_message, self.after_message, self.before_publish if kind == kinds.PUBLISH else None)
        for hook in hooks:
            if hook is None:
                continue
            steps = self._steps_by_hook.get(hook)
            # A hook that was assigned directly has no steps, and runs for every message.
            if steps is None or any(step.selects(kind, name) for step in steps):
                return True
        return False

    def follow(self, told: Callable[[str, tuple[Any, ...], object, float], None] | None) -> None:
        """Set the callback that runs after each hook (``CallTimer.on_hook``). Pass None to remove it.

        The callback receives the hook's label, arguments, result and duration in seconds.
        """
        self._timer.on_hook = told

    def add(self, plugin: Any) -> None:
        """Add a built-in plugin, whose hooks run after the existing ones, and also for in-process sessions."""
        self._built_in_ids.add(id(plugin))
        self.use((*self._plugins, plugin))

    async def start(self, node: INode) -> None:
        """Start all plugins in order. If one fails, stop those already started and raise ``ConfigError``."""
        for number, plugin in enumerate(self._plugins):
            try:
                await self._call_if_defined(plugin, "start", node)
            except APPLICATION_EXCEPTIONS as error:
                log.failure("the plugin {name} failed to start", name=plugin.name)
                if self._error_log is not None and not isinstance(error, CancelledError):
                    self._error_log.record(plugin.name, ErrorKind.START, "start", error)
                await self._stop_plugins(self._plugins[:number])
                advice = asyncio_advice(error)
                raise ConfigError(f"the plugin {plugin.name} failed to start: {error}{advice}") from error
            self._started_ids.add(id(plugin))
            if id(plugin) in self._start_gates:
                self._start_gates[id(plugin)].open()

        for plugin in self._plugins:
            tick = self._combine_ticks(self._collect_steps("tick", [plugin])) if hasattr(plugin, "tick_s") else None
            if tick is not None:
                # LoopingCall keeps a fixed rate: missed ticks are skipped, not made up.
                tick_loop = LoopingCall(lambda tick=tick: tick(self._clock.seconds()))
                tick_loop.clock = self._clock
                tick_loop.start(plugin.tick_s, now=False)
                self._tick_loops.append(tick_loop)

    def has_started(self, plugin: Any) -> bool:
        """Return whether the ``start`` of ``plugin`` has succeeded."""
        return id(plugin) in self._started_ids

    async def stop(self) -> None:
        """Cancel running hooks, then stop all plugins in reverse order."""
        self._timer.stop()
        for gate in self._start_gates.values():
            gate.abandon()
        for tick_loop in self._tick_loops:
            tick_loop.stop()
        self._tick_loops = []
        for deferred in list(self._background):
            deferred.cancel()
        await self._stop_plugins(self._plugins)

    async def _stop_plugins(self, plugins: Sequence[Any]) -> None:
        for plugin in reversed(plugins):
            try:
                # Cancelled handlers may still need what ``stop`` closes, such as a connection pool.
                await self._runners[id(plugin)].wait_for_cancelled()
                await self._call_if_defined(plugin, "stop")
            except APPLICATION_EXCEPTIONS as error:  # the remaining plugins must still be stopped
                log.failure("the plugin {name} failed to stop{advice}", name=plugin.name, advice=asyncio_advice(error))

    async def _call_if_defined(self, plugin: Any, method: str, *args: object) -> None:
        """Call an optional plugin method, and await its result if it is asynchronous."""
        function = getattr(plugin, method, None)
        if function is not None:
            await self._runners[id(plugin)].call(function, *args)

    def _collect_steps(self, hook: str, plugins: Iterable[Any]) -> list[PluginHook]:
        steps: list[PluginHook] = []
        for plugin in plugins:
            function = getattr(plugin, hook, None)
            if function is None:
                continue

            label = f"{plugin.name}.{hook}"
            is_awaited = hook in AWAITED
            runner = self._runners[id(plugin)]
            patterns = getattr(plugin, "message_names", None) if hook in MESSAGE_HOOKS else None
            selects_route = getattr(plugin, "_selects_route", None)
            if selects_route is not None:
                steps.append(_SelectiveHook(label, function, self._timer, selects_route))
            elif patterns is None:
                steps.append(PluginHook(label, function, self._timer, is_awaited, runner))
            else:
                steps.append(ScopedHook(label, function, self._timer, is_awaited, patterns, runner))
            steps[-1].sees_in_process = id(plugin) in self._built_in_ids
            steps[-1].error_log = None if id(plugin) in self._built_in_ids else self._error_log
            steps[-1].start_gate = self._start_gates.get(id(plugin))
        return steps

    @staticmethod
    def _combine_checks(steps: list[PluginHook]) -> Callable[..., Awaitable[None] | None] | None:
        """Combine hooks that reject a request by raising an exception. Their return values are ignored."""
        if not steps:
            return None

        def check(*args: Any) -> Awaitable[None] | None:
            for number, step in enumerate(steps):
                result = step(*args)
                if isinstance(result, Deferred):
                    return Deferred.fromCoroutine(run_remaining(result, steps[number + 1 :], args))
            return None

        async def run_remaining(pending: Awaitable[object], remaining: list[PluginHook], args: tuple[Any, ...]) -> None:
            await pending
            for step in remaining:
                result = step(*args)
                if isinstance(result, Deferred):
                    await result

        return check

    def _combine_notifications(self, steps: list[PluginHook]) -> Callable[..., None] | None:
        """Combine notification hooks, which run in the background and cannot reject anything."""
        if not steps:
            return None

        def notify(*args: Any) -> None:
            for step in steps:
                self._start_notification(step, args)

        return notify

    def _combine_ticks(self, steps: list[PluginHook]) -> Callable[[float], None] | None:
        """Combine tick hooks. A plugin is skipped while its previous tick is still running."""
        if not steps:
            return None

        def tick(now_s: float) -> None:
            for step in steps:
                has_started = step.start_gate is None or step.start_gate.is_open
                if has_started and step not in self._ticking:
                    deferred = self._start_notification(step, (now_s,))
                    if deferred is not None:
                        self._ticking.add(step)
                        deferred.addBoth(self._finish_tick, step)

        return tick

    def _finish_tick(self, _: object, step: PluginHook) -> None:
        self._ticking.discard(step)

    def _start_notification(self, step: PluginHook, args: tuple[Any, ...]) -> Deferred[Any] | None:
        """Call a notification hook.

        If the hook is asynchronous and does not finish at once, track it as a background task and return its Deferred.
        """
        if len(self._background) >= BACKGROUND_MAX:
            self.errors[step.label] += 1
            return None

        try:
            result = step(*args)
        except RelayError:
            return None  # already counted, and logged unless the plugin itself raised a RelayError
        if not isinstance(result, Deferred):
            return None

        self._background.add(result)

        def untrack(_: object) -> None:
            self._background.discard(result)

        result.addBoth(untrack)
        return result


def _combine_rewrites(steps: list[PluginHook]) -> Rewrite | None:
    """Combine hooks that may replace the message."""
    if not steps:
        return None

    def rewrite(session: Session, message: Message) -> Message | Awaitable[Message]:
        for number, step in enumerate(steps):
            result = step(session, message)
            if result is None:
                continue
            if isinstance(result, Message):
                message = result
                continue
            return Deferred.fromCoroutine(run_remaining(result, number + 1, session, message))
        return message

    async def run_remaining(pending: Awaitable[Result], start: int, session: Session, message: Message) -> Message:
        message = await pending or message
        for step in steps[start:]:
            replacement = step(session, message)
            if isinstance(replacement, Deferred):
                replacement = await replacement
            message = replacement or message
        return message

    return rewrite


# Former names, kept for compatibility.
Step = PluginHook
