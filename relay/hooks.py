"""Combines the hooks of all plugins, so that the node has a single function to call for each hook.

If no plugin defines a hook, the node gets None instead of a function.

The node waits for the following hooks to finish. They may be asynchronous, and may raise an exception to reject the
connection or message.

    accept             a new connection
    before_message     every message from a session; returns a replacement message, or None to leave it unchanged
    before_publish     every publication; returns a replacement message, or None
    before_read        a way to the contents of a channel in the plugin's ``read_names``; see ``core.read_approvals``

The other hooks are notifications, whose errors are only logged: ``after_message``, ``session_started``,
``session_lost``, ``session_resumed``, ``session_ended`` and ``tick``. ``tick`` runs once a second, or every ``tick_s``
seconds if the plugin has that attribute.

A plugin can set ``message_names`` to a list of patterns. Its ``before_message``, ``before_publish`` and
``after_message`` hooks then run only for publications, pushes and calls whose names match one of the patterns. The
remaining messages need no call to this plugin, so the router can still handle them in runs.

The application's hooks do not run for in-process sessions, so that a plugin's own client does not trigger them.

Plugins run in order, and each receives the message returned by the previous one. The hooks for one message share their
context variables, and its handler gets a copy. No Deferred is created unless a hook actually suspends. If a hook raises
a ``RelayError``, the client receives that error; any other exception becomes ``Refused``. In both cases, the error is
counted in the metrics under the label ``PLUGIN.HOOK``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.errors import ConfigError, RelayError
from relay.hosting.call_timing import CallTimer
from relay.hosting.contexts import MessageContext
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation, discard_reported
from relay.hosting.limits import RunningLimit
from relay.hosting.plugin_hook import PluginHook, ReadHook, Result, ScopedHook, SelectiveHook, create_hook_entry
from relay.interfaces import INode, IPeer
from relay.util.coroutines import APPLICATION_EXCEPTIONS, start_coroutine
from relay.wire import kinds
from relay.wire._originals import without_original
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

HOOKS: Final = (
    "accept",
    "before_message",
    "after_message",
    "before_read",
    "before_publish",
    "session_started",
    "session_lost",
    "session_resumed",
    "session_ended",
    "tick",
)
AWAITED: Final = ("accept", "before_message", "before_read", "before_publish")
"""The hooks whose result the node waits for. The others run in the background for as long as they need."""
MESSAGE_HOOKS: Final = ("before_message", "before_publish", "after_message")
FAREWELL_SUFFIXES: Final = (".session_lost", ".session_ended")
"""End the labels of the hooks that a stopping node waits for, because it is what causes them."""
BACKGROUND_MAX: Final = 10_000
"""How many calls of one plugin's notification hook, such as ``session_ended``, may be running at once."""

log = Logger()

Rewrite = Callable[["Session", Message], "Message | Awaitable[Message]"]


class Hooks:
    """The combined hooks of a node's plugins. Also starts and stops the plugins.

    Each hook is an attribute, which is None if no plugin defines it.

    Args:
        decompress: Undoes a message's transfer filters for the hooks that inspect it. A node always passes it.

    Attributes:
        seconds: Time spent in each hook, by ``PLUGIN.HOOK`` label, for the metrics.
        errors: Number of errors in each hook, by the same label.
        read_patterns: The channels that any plugin guards with ``before_read``.
        shares_contexts: Whether one message can reach the application's code more than once. The router then gives each
            message a ``MessageContext``.
    """

    def __init__(
        self,
        clock: IReactorTime,
        slow_operation_ms: int = 100,
        plugins: Iterable[Any] = (),
        host: Host | None = None,
        decompress: Callable[[Session, Message], Message] | None = None,
    ) -> None:
        # Plugins are typed as Any because all their hooks are optional (see IRelayPlugin).
        self._clock = clock
        self.host = host or Host(clock)
        self._timer = CallTimer(clock, slow_operation_ms)
        self._tick_loops: list[LoopingCall] = []
        self._built_in_ids: set[int] = set()
        self._started_ids: set[int] = set()
        self._exempt_from_stop_ids: set[int] = set()  # Their ``start`` has failed or not begun, or they have stopped.
        self._starting: Invocation | None = None
        self._is_stopping = False
        self._announced: set[object] = set()  # The application has been told that these sessions have ended.
        self._background: dict[str, RunningLimit] = {}  # by label, so that they outlast a rebuild
        self._ticking: set[PluginHook] = set()
        self.seconds = self._timer.seconds
        self.errors = self._timer.errors
        self._decompress = decompress
        self.use(plugins)

    def use(self, plugins: Iterable[Any]) -> None:
        """Replace the current plugins with ``plugins`` and rebuild the hooks."""
        self._plugins = list(plugins)
        for plugin in self._plugins:
            self.host.loop_of(plugin)  # This refuses a reactor without a loop, even if the plugin has no hooks.
        steps = {hook: self._collect_steps(hook, self._plugins) for hook in HOOKS}
        self.accept: Callable[[IPeer], Awaitable[None] | None] | None = self._combine_checks(steps["accept"])
        self.before_message: Rewrite | None = self._combine_rewrites(steps["before_message"])
        self.before_publish: Rewrite | None = self._combine_rewrites(steps["before_publish"])
        self.before_read: Callable[[Session, str], Awaitable[None] | None] | None = self._combine_checks(
            steps["before_read"]
        )
        self.read_patterns: tuple[str, ...] = tuple(
            pattern for step in steps["before_read"] if isinstance(step, ReadHook) for pattern in step.patterns
        )

        self.after_message: Callable[[Session, Message], None] | None = self._combine_notifications(
            steps["after_message"], is_about_message=True
        )
        self.session_started = self._combine_session_starts(steps["session_started"])
        self.session_lost: Callable[[Session, str], None] | None = self._combine_notifications(steps["session_lost"])
        self.session_resumed: Callable[[Session], None] | None = self._combine_notifications(steps["session_resumed"])
        self._end_steps = [step for step in steps["session_ended"] if not step.sees_in_process]
        self.session_ended: Callable[[Session, str], None] | None = self._combine_notifications(steps["session_ended"])

        default_rate_plugins = [plugin for plugin in self._plugins if not hasattr(plugin, "tick_s")]
        self.tick: Callable[[float], None] | None = self._combine_ticks(
            self._collect_steps("tick", default_rate_plugins)
        )

        own = {hook for hook in HOOKS if any(not step.sees_in_process for step in steps[hook])}
        has_pair = "after_message" in own and not own.isdisjoint(("before_publish", "before_read"))
        self.shares_contexts = has_pair or "before_message" in own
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
        """Start all plugins in order.

        Raises:
            ConfigError: If one fails. Call ``stop`` to stop the earlier ones.
            CancelledError: If the plugins have begun to stop meanwhile.
        """
        self._exempt_from_stop_ids = {id(plugin) for plugin in self._plugins if hasattr(plugin, "start")}
        for plugin in self._plugins:
            self._exempt_from_stop_ids.discard(id(plugin))
            if getattr(plugin, "start", None) is not None:
                await self._start_plugin(plugin, node)
            self._started_ids.add(id(plugin))
            gate = self.host.start_gate_of(plugin)
            if gate is not None:
                gate.open()

        for plugin in self._plugins:
            tick = self._combine_ticks(self._collect_steps("tick", [plugin])) if hasattr(plugin, "tick_s") else None
            if tick is not None:
                # LoopingCall keeps a fixed rate: missed ticks are skipped, not made up.
                tick_loop = LoopingCall(lambda tick=tick: tick(self._clock.seconds()))
                tick_loop.clock = self._clock
                tick_loop.start(plugin.tick_s, now=False)
                self._tick_loops.append(tick_loop)

    async def _start_plugin(self, plugin: Any, node: INode) -> None:
        entry = self._lifecycle_entry(plugin, ErrorKind.START, "start")
        self._starting = entry.start(plugin.start, node)
        try:
            await self._starting
        except APPLICATION_EXCEPTIONS as error:
            # A cancelled ``start`` has not failed. It may be one that never returns, and whose plugin has been working.
            if not self._is_stopping:
                self._exempt_from_stop_ids.add(id(plugin))
                advice = entry.advice_for(error)
                raise ConfigError(f"the plugin {plugin.name} failed to start: {error}{advice}") from error
        finally:
            self._starting = None
        if self._is_stopping:
            raise CancelledError

    @property
    def is_starting(self) -> bool:
        """Whether the ``start`` of a plugin is running."""
        return self._starting is not None

    @property
    def has_running_farewells(self) -> bool:
        """Whether a ``session_lost`` or ``session_ended`` hook is running, or has a thread."""
        if any(limit.running for label, limit in self._background.items() if label.endswith(FAREWELL_SUFFIXES)):
            return True
        return any(each.entry.label.endswith(FAREWELL_SUFFIXES) for each in self.host.running if each.threads)

    @property
    def can_announce_end(self) -> bool:
        """Whether no ``session_ended`` hook of the application would be skipped because too many are running."""
        return not any(self._background[step.label].is_full for step in self._end_steps)

    def announce_end(self, session: Session, reason: str) -> None:
        """Call the application's ``session_ended`` hooks for a session that will disappear with this process.

        The session is not ended, so that clients, wills and webhooks see the same stop with and without plugins.
        """
        if self._end_steps and not session.ended:
            self._announced.add(session)
            for step in self._end_steps:
                self._start_notification(step, (session, reason))

    def has_announced_end(self, session: Session) -> bool:
        """Return whether the application believes that ``session`` has ended, so that it must not migrate."""
        return session in self._announced

    def has_started(self, plugin: Any) -> bool:
        """Return whether the ``start`` of ``plugin`` has succeeded."""
        return id(plugin) in self._started_ids

    async def stop(self) -> None:
        """Cancel running hooks, then stop all plugins in reverse order. A node puts time limits on these two steps."""
        await self.cancel_running()
        for stopping in self.stop_plugins():
            await stopping

    async def cancel_running(self) -> None:
        """Cancel the hooks and a running ``start``, and give all cancelled asyncio tasks a while to end."""
        self._is_stopping = True
        self._timer.stop()
        for gate in self.host.start_gates.values():
            gate.abandon()
        for tick_loop in self._tick_loops:
            tick_loop.stop()
        self._tick_loops = []
        for background in self._background.values():
            background.cancel_all()
        for invocation in list(self.host.running):
            is_guard = invocation.entry.kind in (ErrorKind.HOOK, ErrorKind.ROOM)  # ``closed`` has had its time too.
            if is_guard and invocation.is_waiting and not invocation.was_cancelled:
                invocation.cancel()  # A request is waiting for it, but its connection has had its time.
        if self._starting is not None:
            self._starting.cancel()
        # Cancelled handlers may still need what ``stop`` closes, such as a connection pool.
        await self.host.wait_for_cancelled(self.host.running)

    def stop_plugins(self) -> Iterator[Invocation]:
        """Call each plugin's ``stop`` in reverse order, as the caller asks for the next. A failure is only reported."""
        for plugin in reversed(self._plugins):
            if getattr(plugin, "stop", None) is not None and id(plugin) not in self._exempt_from_stop_ids:
                self._exempt_from_stop_ids.add(id(plugin))
                stopping = self._lifecycle_entry(plugin, ErrorKind.HOOK, "stop").start(plugin.stop)
                stopping.addErrback(discard_reported)
                yield stopping

    def _lifecycle_entry(self, plugin: Any, kind: ErrorKind, method: str) -> Entry:
        """Return the entry for a plugin's ``start`` or ``stop``."""
        owner = "" if id(plugin) in self._built_in_ids else plugin.name
        text = f"the plugin {plugin.name} failed to {method}"
        return Entry(self.host, owner, kind, method, loop=self.host.loop_of(plugin), failure_text=text, log=log)

    def _collect_steps(self, hook: str, plugins: Iterable[Any]) -> list[PluginHook]:
        steps: list[PluginHook] = []
        for plugin in plugins:
            function = getattr(plugin, hook, None)
            if function is None:
                continue

            label = f"{plugin.name}.{hook}"
            is_awaited = hook in AWAITED
            is_built_in = id(plugin) in self._built_in_ids
            entry = create_hook_entry(self.host, self._timer, label, None if is_built_in else plugin)
            patterns = getattr(plugin, "message_names", None) if hook in MESSAGE_HOOKS else None
            selects_route = getattr(plugin, "_selects_route", None)
            if hook == "before_read":
                steps.append(ReadHook(label, function, self._timer, plugin.read_names, entry))
            elif selects_route is not None:
                steps.append(SelectiveHook(label, function, self._timer, selects_route, entry))
            elif patterns is None:
                steps.append(PluginHook(label, function, self._timer, is_awaited, entry))
            else:
                steps.append(ScopedHook(label, function, self._timer, is_awaited, patterns, entry))
            steps[-1].sees_in_process = is_built_in
            steps[-1].start_gate = self.host.start_gate_of(plugin)
            if not is_awaited and label not in self._background:
                self._background[label] = RunningLimit(self.host, f"calls of the hook {label}", BACKGROUND_MAX)
        return steps

    def _shared_context(self, session: object) -> MessageContext:
        """Return the context for the hooks of the message that ``session`` has sent."""
        return self.host.message_of(session) or MessageContext(session)

    def _combine_rewrites(self, steps: list[PluginHook]) -> Rewrite | None:
        """Combine hooks that may replace the message."""
        if not steps:
            return None
        is_application = not all(step.sees_in_process for step in steps)

        def rewrite(session: Session, message: Message) -> Message | Awaitable[Message]:
            shared = self._shared_context(session) if is_application else None
            for number, step in enumerate(steps):
                body = message.body
                result = step.call(shared, (session, message))
                if result is None and message.body is body:
                    continue
                if result is None or isinstance(result, Message):
                    message = _replace(message, body, result)
                    continue
                return start_coroutine(run_remaining(result, number + 1, shared, session, message, body))
            return message

        async def run_remaining(
            pending: Awaitable[Result],
            start: int,
            shared: MessageContext | None,
            session: Session,
            message: Message,
            body: bytes,
        ) -> Message:
            message = _replace(message, body, await pending)
            for step in steps[start:]:
                body = message.body
                replacement = step.call(shared, (session, message))
                if isinstance(replacement, Deferred):
                    replacement = await replacement
                message = _replace(message, body, replacement)
            return message

        decompress = self._decompress
        if decompress is None:
            return rewrite

        def rewrite_decompressed(session: Session, message: Message) -> Message | Awaitable[Message]:
            is_filtered = message.fields is not None and kinds.FILTERS in message.fields
            if not is_filtered or not any(step.applies_to((session, message)) for step in steps):
                return rewrite(session, message)
            plain = decompress(session, message)
            body = plain.body
            return _restore_if_unchanged(rewrite(session, plain), plain, body, message)

        return rewrite_decompressed

    def _combine_checks(self, steps: list[PluginHook]) -> Callable[..., Awaitable[None] | None] | None:
        """Combine hooks that reject a request by raising an exception. Their return values are ignored."""
        if not steps:
            return None

        def check(*args: Any) -> Awaitable[None] | None:
            shared = self._shared_context(args[0])
            for number, step in enumerate(steps):
                result = step.call(shared, args)
                if isinstance(result, Deferred):
                    return start_coroutine(run_remaining(result, steps[number + 1 :], shared, args))
            return None

        async def run_remaining(
            pending: Awaitable[object], remaining: list[PluginHook], shared: MessageContext, args: tuple[Any, ...]
        ) -> None:
            await pending
            for step in remaining:
                result = step.call(shared, args)
                if isinstance(result, Deferred):
                    await result

        return check

    def _combine_notifications(
        self, steps: list[PluginHook], is_about_message: bool = False
    ) -> Callable[..., None] | None:
        """Combine notification hooks, which run in the background and cannot reject anything."""
        if not steps:
            return None

        def notify(*args: Any) -> None:
            shared = self.host.message_of(args[0]) if is_about_message else None
            is_announced = bool(self._announced) and args[0] in self._announced
            for step in steps:
                if not is_announced or step.sees_in_process:
                    self._start_notification(step, args, shared)

        return notify

    def _combine_session_starts(self, steps: list[PluginHook]) -> Callable[[Session], list[Deferred[Any]]] | None:
        """Combine ``session_started`` hooks into a function that returns those that are still running."""
        if not steps:
            return None

        def notify(session: Session) -> list[Deferred[Any]]:
            results = [self._start_notification(step, (session,)) for step in steps]
            return [result for result in results if result is not None]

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

    def _start_notification(
        self, step: PluginHook, args: tuple[Any, ...], shared: MessageContext | None = None
    ) -> Deferred[Any] | None:
        """Call a notification hook.

        If the hook is asynchronous and does not finish at once, track it as a background task and return its Deferred.
        """
        background = self._background[step.label]
        if background.is_full and step.applies_to(args) and not background.admits():
            self.errors[step.label] += 1
            return None

        try:
            result = step.call(shared, args)
        except RelayError:
            return None  # It has been counted and reported.
        if not isinstance(result, Deferred):
            return None
        background.add(result, step.label)
        return result.addErrback(discard_reported)


def _replace(message: Message, old_body: bytes, replacement: Message | None) -> Message:
    """Return the message with which to continue after a hook. One with a new body keeps no copy of the old one.

    ``old_body`` is the body from before the hook, which may have changed ``message`` in place.
    """
    if replacement is None:
        replacement = message
    body: object = replacement.body
    if isinstance(body, bytearray | memoryview):  # Compiled code takes nothing but ``bytes``.
        replacement = structs.replace(replacement, body=bytes(body))
    if replacement.fields is None or replacement.body == old_body:
        return replacement
    fields = without_original(replacement.fields)
    return replacement if fields is replacement.fields else structs.replace(replacement, fields=fields)


def _restore_if_unchanged(
    result: Message | Awaitable[Message], plain: Message, body: bytes, original: Message
) -> Message | Awaitable[Message]:
    """Return the hooks' result, with ``original`` in place of ``plain``, so that a kept message stays compressed.

    ``body`` is the body that ``plain`` had before the hooks.
    """
    if isinstance(result, Message):
        return original if result is plain and result.body is body else result

    async def restore() -> Message:
        message = await result
        return original if message is plain and message.body is body else message

    return start_coroutine(restore())
