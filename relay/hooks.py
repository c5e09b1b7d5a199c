"""The hooks of all plugins, composed: one callable per hook, or None when no plugin has it.

    accept             raise to refuse the connection                                          may be awaited
    before_message     every session frame; returns the message, a new one, or None as "unchanged"   likewise
    before_publish     likewise, of publications
    before_subscribe   raise to refuse; gets session, name and the subscribe message             likewise
    after_message, session_started, session_lost, session_resumed, session_ended, tick         errors are logged only

``tick`` is called once a second, or every ``tick_s`` of its plugin: as often as a game's world moves.

Plugins are asked in order, each with what the one before it made of the message. While all of them are plain functions
the result is there at once; a coroutine that does not suspend costs no Deferred either. A hook that raises a
``RelayError`` refuses with it, one that raises anything else refuses with ``Refused``; both are counted under
``plugin.hook``.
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
from relay.interfaces import INode, IPeer
from relay.util.call_timing import CallTimer
from relay.util.coroutines import MISTAKES, run
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

HOOKS: Final = (
    "accept", "before_message", "after_message", "before_subscribe", "before_publish",
    "session_started", "session_lost", "session_resumed", "session_ended", "tick",
)  # fmt: skip
AWAITED: Final = ("accept", "before_message", "before_subscribe", "before_publish")
"""Somebody waits for these to end; the others may wait as long as they like."""
# Asynchronous hooks that nobody waits for (session_ended and the like) under way at once.
BACKGROUND_MAX: Final = 10_000

log = Logger()

Result = Message | None
Rewrite = Callable[["Session", Message], "Message | Awaitable[Message]"]


class PluginHook:
    """One hook of one plugin: timed, counted, its errors made ``RelayError``."""

    __slots__ = ("_awaited", "_function", "_operations", "label")

    def __init__(self, label: str, function: Callable[..., Any], operations: CallTimer, awaited: bool = True) -> None:
        self.label = label
        self._awaited = awaited
        self._function = function  # Callable[..., Any]: a plugin's, whatever it is
        self._operations = operations

    def __call__(self, *args: Any) -> Result | Deferred[Result]:
        """The hook's result; a Deferred for it only when the hook really waits."""
        operations = self._operations
        started_at = operations.now()
        try:
            result = self._function(*args)
            if isinstance(result, CoroutineType):
                result = run(result, operations, self.label)
        except MISTAKES as error:
            operations.spent(self.label, operations.now() - started_at)
            raise self._refusal(error) from error
        # Fast path: a plain hook.
        if result is None or isinstance(result, Message):
            spent_s = operations.now() - started_at
            operations.spent(self.label, spent_s)
            if operations.on_hook is not None:
                operations.on_hook(self.label, args, result, spent_s)
            return result
        return Deferred.fromCoroutine(self._wait(result, started_at, args))

    async def _wait(
        self, result: Any, started_at: float, args: tuple[Any, ...]
    ) -> Result:
        operations = self._operations
        operation = None
        if self._awaited:
            operation = operations.begin(self.label, started_at)
        else:
            operations.spent(self.label, operations.now() - started_at)
        try:
            result = await result
            if result is not None and not isinstance(result, Message):
                raise TypeError(f"a hook must return a Message or None, not {type(result).__name__}")
        except CancelledError:
            raise
        except MISTAKES as error:
            raise self._refusal(error) from error
        finally:
            if operation is not None:
                operations.end(operation)
        if operations.on_hook is not None:
            operations.on_hook(self.label, args, result, operations.now() - started_at)
        return result

    def _refusal(self, error: BaseException) -> RelayError:
        """What the client is told; called while ``error`` is handled."""
        if isinstance(error, RelayError):
            self._operations.errors[self.label] += 1
            return error
        self._operations.failed(self.label, "the hook")
        return Refused(f"refused by {self.label.partition('.')[0]}")


class Hooks:
    """See the module. ``seconds`` and ``errors``, by ``plugin.hook``, are for the metrics."""

    def __init__(self, clock: IReactorTime, slow_operation_ms: int = 100, plugins: Iterable[Any] = ()) -> None:
        # Any: a plugin has the hooks that it has (IRelayPlugin).
        self._clock = clock
        self._operations = CallTimer(clock, slow_operation_ms)
        self._paced: list[LoopingCall] = []
        self._background: set[Deferred[Any]] = set()
        self._ticking: set[PluginHook] = set()
        self.seconds = self._operations.seconds
        self.errors = self._operations.errors
        self.use(plugins)

    def use(self, plugins: Iterable[Any]) -> None:
        """Compose the hooks of these plugins, instead of those before."""
        self._plugins = list(plugins)
        steps = {hook: self._steps(hook, self._plugins) for hook in HOOKS}
        self.accept: Callable[[IPeer], Awaitable[None] | None] | None = self._checks(steps["accept"])
        self.before_message: Rewrite | None = _rewrites(steps["before_message"])
        self.before_publish: Rewrite | None = _rewrites(steps["before_publish"])
        self.before_subscribe: Callable[[Session, str, Any], Awaitable[None] | None] | None = self._checks(
            steps["before_subscribe"]
        )
        self.after_message: Callable[[Session, Message], None] | None = self._tells(steps["after_message"])
        self.session_started: Callable[[Session], None] | None = self._tells(steps["session_started"])
        self.session_lost: Callable[[Session, str], None] | None = self._tells(steps["session_lost"])
        self.session_resumed: Callable[[Session], None] | None = self._tells(steps["session_resumed"])
        self.session_ended: Callable[[Session, str], None] | None = self._tells(steps["session_ended"])
        self.tick: Callable[[float], None] | None = self._tick(
            self._steps("tick", [each for each in self._plugins if not hasattr(each, "tick_s")])
        )

    def follow(self, told: Callable[[str, tuple[Any, ...], object, float], None] | None) -> None:
        """Tell ``told`` of each hook that is done, as ``CallTimer.on_hook``; None: nobody. Any: what hooks take."""
        self._operations.on_hook = told

    def add(self, plugin: Any) -> None:
        """Ask one more, after the others."""
        self.use((*self._plugins, plugin))

    async def start(self, node: INode) -> None:
        """Start all plugins, in order. Raises ``ConfigError`` for one that cannot; those before it are stopped."""
        for number, plugin in enumerate(self._plugins):
            try:
                await _maybe(plugin, "start", node)
            except MISTAKES as error:
                log.failure("the plugin {name} failed to start", name=plugin.name)
                await self._stop_plugins(self._plugins[:number])
                raise ConfigError(f"the plugin {plugin.name} failed to start: {error}") from error
        for plugin in self._plugins:
            tick = self._tick(self._steps("tick", [plugin])) if hasattr(plugin, "tick_s") else None
            if tick is not None:
                # It keeps its pace: what comes late is left out, not made up for.
                paced = LoopingCall(lambda tick=tick: tick(self._clock.seconds()))
                paced.clock = self._clock
                paced.start(plugin.tick_s, now=False)
                self._paced.append(paced)

    async def stop(self) -> None:
        """Cancel what is under way, then stop all plugins, the last first."""
        self._operations.stop()
        for paced in self._paced:
            paced.stop()
        self._paced = []
        for each in list(self._background):
            each.cancel()
        await self._stop_plugins(self._plugins)

    @staticmethod
    async def _stop_plugins(plugins: Sequence[Any]) -> None:
        for plugin in reversed(plugins):
            try:
                await _maybe(plugin, "stop")
            except MISTAKES:  # the others have to stop too
                log.failure("the plugin {name} failed to stop", name=plugin.name)

    def _steps(self, hook: str, plugins: Iterable[Any]) -> list[PluginHook]:
        found = ((plugin, getattr(plugin, hook, None)) for plugin in plugins)
        return [
            PluginHook(f"{plugin.name}.{hook}", function, self._operations, hook in AWAITED)
            for plugin, function in found
            if function is not None
        ]

    @staticmethod
    def _checks(steps: list[PluginHook]) -> Callable[..., Awaitable[None] | None] | None:
        """Hooks that refuse by raising; their results mean nothing."""
        if not steps:
            return None

        def check(*args: Any) -> Awaitable[None] | None:
            for number, step in enumerate(steps):
                result = step(*args)
                if isinstance(result, Deferred):
                    return Deferred.fromCoroutine(rest(result, steps[number + 1 :], args))
            return None

        async def rest(result: Awaitable[object], others: list[PluginHook], args: tuple[Any, ...]) -> None:
            await result
            for step in others:
                result_ = step(*args)
                if isinstance(result_, Deferred):
                    await result_

        return check

    def _tells(self, steps: list[PluginHook]) -> Callable[..., None] | None:
        """Hooks that nobody waits for, and whose errors refuse nothing."""
        if not steps:
            return None

        def tell(*args: Any) -> None:
            for step in steps:
                self._start(step, args)

        return tell

    def _tick(self, steps: list[PluginHook]) -> Callable[[float], None] | None:
        """As ``_tells``; a plugin whose last tick is still under way is left out."""
        if not steps:
            return None

        def tick(now_s: float) -> None:
            for step in steps:
                if step not in self._ticking:
                    waiting = self._start(step, (now_s,))
                    if waiting is not None:
                        self._ticking.add(step)
                        waiting.addBoth(self._ticked, step)

        return tick

    def _ticked(self, _: object, step: PluginHook) -> None:
        self._ticking.discard(step)

    def _start(self, step: PluginHook, args: tuple[Any, ...]) -> Deferred[Any] | None:
        """Call a hook; the Deferred for the one that suspends, which is in the background then."""
        if len(self._background) >= BACKGROUND_MAX:
            self.errors[step.label] += 1
            return None
        try:
            result = step(*args)
        except RelayError:
            return None  # counted, and logged where it is no RelayError of the plugin's own
        if not isinstance(result, Deferred):
            return None
        self._background.add(result)

        def over(_: object) -> None:
            self._background.discard(result)

        result.addBoth(over)
        return result


def _rewrites(steps: list[PluginHook]) -> Rewrite | None:
    """Hooks that may replace the message."""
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
            return Deferred.fromCoroutine(rest(result, number + 1, session, message))
        return message

    async def rest(result: Awaitable[Result], number: int, session: Session, message: Message) -> Message:
        message = await result or message
        for step in steps[number:]:
            found = step(session, message)
            if isinstance(found, Deferred):
                found = await found
            message = found or message
        return message

    return rewrite


async def _maybe(plugin: Any, method: str, *args: object) -> None:
    """Call a method that the plugin may have, and that may be asynchronous."""
    function = getattr(plugin, method, None)
    if function is not None:
        result = function(*args)
        if isinstance(result, Awaitable):
            await result


# Former names, kept for compatibility.
Step = PluginHook
