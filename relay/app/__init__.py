"""Application handlers: classes whose methods handle calls and one-way pushes inside the node.

    class Home:                                  prefix "group" ─▶ group.home.test, group.home.count, group.home.ask
        def test(self, text: str) -> str
        async def count(self, upto: int): yield …            streams several replies
        async def ask(self, ctx: Context) -> str             calls back to the client: await ctx.call("name?")

    call ─▶ arguments from the body ─▶ method ─┬─ result ─────────────────▶ reply
                                               ├─ suspended coroutine ────▶ reply (cancelled if the call is)
                                               └─ asynchronous generator ─▶ progressive replies, final reply

The first diagram shows a handler class and the route names that it gets with the prefix "group". The second shows how a
method's result becomes the reply.

A coroutine starts immediately, and a Deferred is created only if it suspends. If its plugin has ``@use_asyncio``, it
runs as an asyncio task instead. If a handler raises a ``RelayError``, the caller receives that error and its code. Use
``ApplicationError`` for your own errors. Any other exception is logged with its traceback and reported as ``internal``.
See ``docs/guides/plugins.md``.

Modules:
    routing     maps the methods of a handler object to route names
    arguments   decodes a body into a method's arguments, and encodes its result
    context     the ``Context`` argument, which gives access to the caller and to other clients
    settings    a plugin's typed settings
    tasks       the ``@singleton`` decorator
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from contextlib import aclosing
from functools import partial
from inspect import isasyncgenfunction
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from zope.interface import implementer

from relay.app.arguments import ArgumentDecoder, encode
from relay.app.context import Context as Context
from relay.app.context import check_plain
from relay.app.routing import CLASS_ROUTE, RouteSpec, marks_of, routes_of
from relay.app.settings import PluginSettings as PluginSettings
from relay.app.settings import Secret as Secret
from relay.app.tasks import singleton as singleton
from relay.config import Handlers
from relay.errors import Cancelled, ConfigError, InternalError, NoProvider, RelayError, Unavailable
from relay.hosting.call_timing import CallTimer
from relay.hosting.error_log import ErrorKind, ErrorLog
from relay.hosting.plugin_runner import EAGER, PluginRunner, runner_for
from relay.hosting.plugin_runner import use_asyncio as use_asyncio
from relay.hosting.start_gate import NO_GATES, StartGate, StartGates
from relay.interfaces import IDirectProvider, ILocalProvider, INode, IResponder
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire import kinds
from relay.wire._handler_errors import for_caller, has_invalid_data, keep_outcome
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.metrics import Metrics
    from relay.core.sessions.session import Session

# After this many replies, a streaming handler pauses for GIVE_WAY_S so that it cannot starve other clients.
REPLIES_PER_TURN_MAX: Final = 64
GIVE_WAY_S: Final = 0.001

# A stream pauses while more than this is queued for its caller. It is well below ``slow.queue_bytes_max``.
QUEUED_BYTES_MAX: Final = 65_536
BEHIND_CHECK_S: Final = 0.02

FORWARDED_CALLER_ID: Final = "worker"
"""The ID of the session that stands in for a caller on another worker. No client's session can have it."""

F = TypeVar("F", bound=Callable[..., Any])
Decorated = TypeVar("Decorated", bound=Any)

# The names in 0.1 and 0.2.
Arguments = ArgumentDecoder
Found = RouteSpec


# --- decorators ---------------------------------------------------------------------------------------------------


def call(function: F) -> F:
    """Make a method handle calls only. Another method may handle pushes to the same name."""
    marks_of(function).pull = True
    return function


pull = call  # The protocol's name for a call.


def push(function: F) -> F:
    """Make a method handle one-way pushes only."""
    marks_of(function).push = True
    return function


def unknown(function: F) -> F:
    """Make a method handle the messages for which there is no other handler or provider.

    The method receives only messages whose name starts with the route name of its class. If that route name is empty,
    it receives messages with any name.
    """
    marks_of(function).unknown = True
    return function


def route(name: str) -> Callable[[Decorated], Decorated]:
    """Override the route name of a method or class. If ``name`` is "", that segment of the name is omitted."""

    def decorate(target: Decorated) -> Decorated:
        if isinstance(target, type):
            setattr(target, CLASS_ROUTE, name)
        else:
            marks_of(target).route = name
        return target

    return decorate


def alias(*names: str) -> Callable[[F], F]:
    """Give a method additional route names. They are full names, to which no prefix is added."""

    def decorate(function: F) -> F:
        marks = marks_of(function)
        marks.aliases = (*marks.aliases, *names)
        return function

    return decorate


# --- handler results ----------------------------------------------------------------------------------------------


@attrs.frozen
class Reply:
    """A handler result with an explicit codec (from ``relay.wire.kinds``) and metadata. ``body`` is sent unchanged."""

    body: bytes
    codec: int = kinds.RAW
    metadata: dict[str, str] | None = None

    def __attrs_post_init__(self) -> None:
        if not isinstance(self.codec, int) or not 0 <= self.codec <= 255:
            raise ValueError(f"a codec is a number from 0 to 255, such as kinds.JSON, not {self.codec!r}")


HANDLER_EXCEPTIONS: Final = (*APPLICATION_EXCEPTIONS, GeneratorExit)
"""The exceptions that are caught from a handler, so that they fail only the current call.

A coroutine must let ``GeneratorExit`` propagate. The code that uses this tuple is not a coroutine, so it can safely
catch ``GeneratorExit`` too.
"""


# --- dispatch -----------------------------------------------------------------------------------------------------


class Method:
    """A handler method together with the decoder for its arguments."""

    __slots__ = ("arguments", "function", "label", "plugin", "start", "start_gate", "stream", "takes_context", "where")

    def __init__(
        self,
        found: RouteSpec,
        built_in: bool = False,
        runner: PluginRunner = EAGER,
        start_gate: StartGate | None = None,
        plugin: str = "",
    ) -> None:
        self.plugin = plugin
        self.start = runner.start
        self.start_gate = start_gate
        self.label = found.names[0] or "**"
        self.where = found.where
        self.function = runner.adapt(found.function)
        self.stream = found.stream
        self.arguments = ArgumentDecoder(found.function, Context, found.where, built_in)
        self.takes_context = bool(self.arguments.context)


@implementer(IDirectProvider)
class Route:
    """The handlers for one name: a method for calls and one for pushes. Either may be missing."""

    __slots__ = ("_application", "_name", "puller", "pusher")

    def __init__(self, application: Application, name: str) -> None:
        self._application = application
        self._name = name
        self.puller: Method | None = None
        self.pusher: Method | None = None

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        method = self.puller or self._application.unknown_method(self._name, "puller")
        if method is None:
            answer.fail(NoProvider(f"{self._name} answers no calls", temporary=False))
        else:
            self._application.pull(method, session, message, answer)

    def direct(self, bytes_max: int) -> Callable[[bytes, int], object] | None:
        method = self.puller
        if method is None or method.takes_context:
            return None
        handler = _build_fast_handler(self._application, method, bytes_max)
        gate = method.start_gate
        if gate is None or gate.is_open:
            return handler

        def handle_once_started(body: bytes, codec: int) -> object:
            if gate.is_open:
                return handler(body, codec)
            message = Message(kinds.PULL, self._name, body, codec)
            return lambda session, answer: self.pull(session, message, answer)

        return handle_once_started

    def push(self, session: Session, message: Message) -> None:
        method = self.pusher or self._application.unknown_method(self._name, "pusher")
        if method is None:
            raise NoProvider(f"{self._name} accepts no pushes", temporary=False)
        self._application.push(method, session, message)


@implementer(ILocalProvider)
class UnknownRoutes:
    """Dispatches names that have no provider to the ``@unknown`` handlers."""

    __slots__ = ("_application",)

    def __init__(self, application: Application) -> None:
        self._application = application

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        name = message.get(kinds.PROCEDURE, message.name)
        method = self._application.unknown_method(name, "puller")
        if method is None:
            answer.fail(NoProvider(f"there is no procedure {name}"))
        else:
            self._application.pull(method, session, message, answer)

    def push(self, session: Session, message: Message) -> None:
        name = message.get(kinds.PROCEDURE, message.name)
        method = self._application.unknown_method(name, "pusher")
        if method is None:
            raise NoProvider(f"there is no procedure {name}")
        self._application.push(method, session, message)


class Application:
    """Registers and runs a node's application handlers.

    Attributes:
        calls: Number of invocations by route, for the metrics.
        seconds: Time spent, by route.
        errors: Number of unexpected exceptions, by route.
        plugin_by_procedure: The name of the plugin that answers calls to each name.
        plugin_by_handler: The name of the plugin that each handler object belongs to, by the object's ``id``.
    """

    def __init__(
        self, node: INode, config: Handlers, clock: IReactorTime, metrics: Metrics, error_log: ErrorLog | None = None
    ) -> None:
        self._error_log = error_log
        self.node = node
        self.clock = clock
        self._running_max = config.running_max
        self._timer = CallTimer(clock, config.slow_operation_ms)
        self._timer.seconds = metrics.handler_seconds
        self._routes: dict[str, Route] = {}
        self._unknown_routes: dict[str, Route] = {}
        self._running: set[Deferred[Any]] = set()
        self._stopping = False
        self._keeps_built_in = False
        self.plugin_by_procedure: dict[str, str] = {}
        self.plugin_by_handler: dict[int, str] = {}
        self.calls = metrics.handler_calls
        self.seconds = metrics.handler_seconds
        self.errors = self._timer.errors

    # --- registration -------------------------------------------------------------------------------------------------

    def use(self, plugins: Iterable[Any], start_gates: StartGates = NO_GATES) -> None:
        """Register the handler objects that each plugin's ``routes()`` returns.

        If an object has a ``prefix`` attribute, it is used as the prefix of the object's route names.
        """
        for plugin in plugins:
            if hasattr(plugin, "routes"):
                runner = runner_for(plugin, self.clock)
                plugin_name = getattr(plugin, "name", type(plugin).__name__)
                for instance in plugin.routes():
                    for spec in routes_of(instance, getattr(instance, "prefix", "")):
                        self._add_route(spec, runner=runner, start_gate=start_gates.get(id(plugin)), plugin=plugin_name)
                        self.plugin_by_handler[id(instance)] = plugin_name
                        if spec.pull and not spec.unknown:
                            self.plugin_by_procedure |= dict.fromkeys(spec.names, plugin_name)

    def add(self, instance: object, prefix: str = "", own: bool = False) -> None:
        """Register the public methods of ``instance`` as routes.

        Args:
            own: Whether the routes are built-in ``$`` procedures, which also need an access check in
                ``Hub.system_procedure_guards``.

        Raises:
            ConfigError: A method is not a valid handler, or its name is already in use.
        """
        for spec in routes_of(instance, prefix, own):
            self._add_route(spec)

    def add_own(self, name: str, function: Callable[..., Any]) -> None:
        """Register ``function`` as the built-in procedure ``name``.

        It needs an access check in ``Hub.system_procedure_guards``.
        """
        qualified_name = f"{function.__module__}.{function.__qualname__}"
        stream = isasyncgenfunction(function)
        spec = RouteSpec((name,), function, pull=True, push=False, unknown=False, stream=stream, where=qualified_name)
        self._add_route(spec, built_in=True)

    def _add_route(
        self,
        spec: RouteSpec,
        built_in: bool = False,
        runner: PluginRunner = EAGER,
        start_gate: StartGate | None = None,
        plugin: str = "",
    ) -> None:
        method = Method(spec, built_in, runner, start_gate, plugin)
        table = self._unknown_routes if spec.unknown else self._routes
        for name in spec.names:
            if name not in table:
                table[name] = Route(self, name)
            route = table[name]

            for kind, is_handled in (("puller", spec.pull), ("pusher", spec.push)):
                if not is_handled:
                    continue
                existing = getattr(route, kind)
                if existing is not None:
                    raise ConfigError(f"two handlers for {name or 'unknown names'}: {existing.where} and {spec.where}")
                setattr(route, kind, method)

    def providers(self) -> dict[str, ILocalProvider]:
        """Return all routes by name."""
        return dict(self._routes)

    def names_of(self, plugin: str) -> set[str]:
        """Return the names for which a plugin handles calls or pushes. An ``@unknown`` handler has a pattern."""
        patterns = {f"{prefix}.**".lstrip("."): route for prefix, route in self._unknown_routes.items()}
        return {
            name
            for name, route in (self._routes | patterns).items()
            if any(method is not None and method.plugin == plugin for method in (route.puller, route.pusher))
        }

    def unknown(self) -> ILocalProvider | None:
        """Return the provider for unknown names, or None if there are no ``@unknown`` handlers."""
        return UnknownRoutes(self) if self._unknown_routes else None

    def unknown_method(self, name: str, kind: str) -> Method | None:
        """Return the ``@unknown`` method whose prefix is the longest match for ``name``.

        ``kind`` is "puller" for a call and "pusher" for a push.
        """
        prefix = name
        while prefix:
            prefix = prefix.rpartition(".")[0]
            route = self._unknown_routes.get(prefix)
            method: Method | None = None if route is None else getattr(route, kind)
            if method is not None:
                return method
        return None

    def is_streaming(self, name: str) -> bool:
        """Return whether calls to ``name`` are answered by an asynchronous generator."""
        route = self._routes.get(name)
        method = (route and route.puller) or self.unknown_method(name, "puller")
        return method is not None and method.stream

    @property
    def running(self) -> int:
        """The number of handlers that have started and are waiting for an asynchronous result."""
        return len(self._running)

    def stop(self, *, keep_built_in: bool = False) -> None:
        """Cancel running handlers. Their callers receive an error saying that the node is stopping.

        Args:
            keep_built_in: Still accept new calls to the ``$`` procedures, until this is called again without it.
        """
        self._stopping = True
        self._keeps_built_in = keep_built_in
        for deferred in list(self._running):
            deferred.cancel()

    # --- calling --------------------------------------------------------------------------------------------------

    def pull(self, method: Method, session: Session, message: Message, answer: IResponder) -> None:
        """Handle a call with ``method``, and send its result or error as the response. Never raises."""
        if method.start_gate is not None and _must_wait(method.start_gate, session):
            self._hold_call(method.start_gate, partial(self.pull, method, session, message, answer), answer)
            return
        timer = self._timer
        started_at = timer.now()
        try:
            context = self._begin_call(method, session, message)
            result = method.arguments.call(method.function, message.body, message.codec, context)
            # Fast path: the result is ready and needs no encoding.
            if type(result) is bytes:
                answer.reply(result, kinds.RAW)
                timer.record_duration(method.label, timer.now() - started_at)
                return
        except HANDLER_EXCEPTIONS as error:
            timer.record_duration(method.label, timer.now() - started_at)
            answer.fail(self._error_for_caller(method, error, answer))
            return
        self._reply_when_ready(method, result, message.codec, started_at, session, answer)

    def _hold_call(self, gate: StartGate, handle: Callable[[], None], answer: IResponder) -> None:
        """Call ``handle`` once the plugin has started, or else fail the call."""
        if self._stopping or len(self._running) >= self._running_max:
            answer.fail(_unavailable_error(self))
            return
        held = self._track(gate.wait())
        answer.on_cancel = held.cancel
        held.addCallbacks(lambda _: handle(), lambda _: answer.fail(gate.error()))

    def _hold_push(self, gate: StartGate, method: Method, session: Session, message: Message) -> None:
        """Handle a push once the plugin has started. It counts as accepted, so it does not time out."""
        if self._stopping or len(self._running) >= self._running_max:
            raise _unavailable_error(self)
        held = self._track(gate.wait(may_time_out=False))
        held.addCallback(lambda _: self.push(method, session, message))
        held.addErrback(self._handle_failure, method, None)

    def _reply_when_ready(
        self, method: Method, result: Any, codec: int, started_at: float, session: Session, answer: IResponder
    ) -> None:
        """Reply with ``result``, waiting for it first if it is asynchronous."""
        timer = self._timer
        try:
            if method.stream:
                result = method.start(self._stream_replies(result, session, answer, codec), timer, method.label)
            elif isinstance(result, CoroutineType):
                result = method.start(result, timer, method.label)
            if not hasattr(result, "__await__"):
                if not method.stream:
                    _reply(answer, result, codec)
                timer.record_duration(method.label, timer.now() - started_at)
                return
            timer.record_duration(method.label, timer.now() - started_at)
        except HANDLER_EXCEPTIONS as error:
            timer.record_duration(method.label, timer.now() - started_at)
            answer.fail(self._error_for_caller(method, error, answer))
            return

        deferred = self._track(result)
        answer.on_cancel = deferred.cancel
        deferred.addCallbacks(
            self._handle_result,
            self._handle_failure,
            callbackArgs=(method, codec, answer),
            errbackArgs=(method, answer),
        )
        if answer.done:
            deferred.cancel()

    def push(self, method: Method, session: Session, message: Message) -> None:
        """Handle a push with ``method``. Raises ``RelayError`` if it fails before it first suspends."""
        if method.start_gate is not None and _must_wait(method.start_gate, session):
            self._hold_push(method.start_gate, method, session, message)
            return
        started_at = self._timer.now()
        try:
            context = self._begin_call(method, session, message)
            result = method.arguments.call(method.function, message.body, message.codec, context)
            if isinstance(result, CoroutineType):
                result = method.start(result, self._timer, method.label)
        except HANDLER_EXCEPTIONS as error:
            raise self._error_for_caller(method, error) from error
        finally:
            self._timer.record_duration(method.label, self._timer.now() - started_at)

        if hasattr(result, "__await__"):
            deferred = self._track(result)
            # The push has been accepted, so later errors are not reported to the sender.
            deferred.addErrback(self._handle_failure, method, None)

    def _begin_call(self, method: Method, session: Session, message: Message) -> Context | None:
        """Count the call, and return a ``Context`` if the method takes one. Raises ``RelayError`` to reject it."""
        is_closed = self._stopping and not (self._keeps_built_in and method.label.startswith("$"))
        if is_closed or len(self._running) >= self._running_max:
            raise _unavailable_error(self)
        if message.fields is not None:
            try:
                check_plain(message)
            except RelayError as error:
                keep_outcome(error)
                raise
        self.calls[method.label] += 1
        return Context(self, session, message, method.label) if method.takes_context else None

    def _track(self, result: Awaitable[Any]) -> Deferred[Any]:
        """Wrap ``result`` in a Deferred that is counted in ``running``, and is cancelled when the node stops."""

        async def wait() -> Any:
            return await result

        deferred = Deferred.fromCoroutine(wait())
        if not deferred.called:
            self._running.add(deferred)

            def finished(outcome: Any) -> Any:
                self._running.discard(deferred)
                return outcome

            deferred.addBoth(finished)
        return deferred

    async def _stream_replies(
        self, generator: AsyncGenerator[Any, None], session: Session, answer: IResponder, codec: int
    ) -> None:
        """Send each yielded value as a progressive reply, then an empty final reply."""
        sent = 0
        async with aclosing(generator) as values:
            async for value in values:
                if answer.done:
                    return
                _reply(answer, value, codec, more=True)
                sent += 1
                if sent % REPLIES_PER_TURN_MAX == 0:
                    await deferLater(self.clock, GIVE_WAY_S)
                while _is_congested(session) and not answer.done:
                    await deferLater(self.clock, BEHIND_CHECK_S)
        answer.reply(b"", kinds.RAW)

    def _handle_result(self, result: Any, method: Method, codec: int, answer: IResponder) -> None:
        if method.stream:
            return
        try:
            _reply(answer, result, codec)
        except HANDLER_EXCEPTIONS as error:  # a result that cannot be encoded is a bug in the handler
            answer.fail(self._error_for_caller(method, error, answer))

    def _handle_failure(self, failure: Failure, method: Method, answer: IResponder | None) -> None:
        caller_error = self._error_for_caller(method, failure.value, answer, failure)
        if answer is not None:
            answer.fail(caller_error)
        elif failure.check(RelayError) and not self._stopping:
            self._remember_error(method, failure)  # The push has been accepted, so nobody else learns of it.

    def _error_for_caller(
        self,
        method: Method,
        error: BaseException | None,
        answer: IResponder | None = None,
        failure: Failure | None = None,
    ) -> RelayError:
        """Return the error to send to the caller.

        ``failure`` supplies the traceback. It may be omitted inside the ``except`` block that caught ``error``.
        """
        if isinstance(error, RelayError):
            if has_invalid_data(error):
                self._timer.record_failure(method.label, "encoding the error's data from the handler", failure)
                self._remember_error(method, failure or error)
            return for_caller(error, method.label)
        if isinstance(error, CancelledError):
            if self._stopping:
                return Unavailable("the node is stopping", outcome="unknown")
            if answer is not None and answer.done:
                return Cancelled()  # never delivered, because the call is already complete
        self._timer.record_failure(method.label, "the handler", failure)
        self._remember_error(method, failure or error)
        return InternalError("the handler failed")

    def _remember_error(self, method: Method, error: BaseException | Failure | None) -> None:
        if self._error_log is not None and method.plugin and error is not None:
            self._error_log.record(method.plugin, ErrorKind.HANDLER, method.label, error)


def _reply(answer: IResponder, result: Any, codec: int, more: bool = False) -> None:
    if isinstance(result, Reply):
        fields = {kinds.METADATA: result.metadata} if result.metadata else None
        answer.reply(result.body, result.codec, more, fields)
    else:
        answer.reply(*encode(result, codec), more)


def _build_fast_handler(application: Application, method: Method, bytes_max: int) -> Callable[[bytes, int], object]:
    """Build a fast-path function that calls ``method`` with just a body and a codec.

    The method must not take a ``Context``. See ``IDirectProvider.direct``.
    """
    # Bound once, to save attribute lookups on every call.
    label = method.label
    function = method.function
    decode_and_call = method.arguments.call
    takes_raw_body = method.arguments.bare
    calls = application.calls
    timer = application._timer
    ticks = timer.fast_clock
    seconds = timer.seconds
    slow_s = timer.slow_s

    def direct(body: bytes, codec: int) -> object:
        started_at = ticks()
        try:
            if application._stopping or len(application._running) >= application._running_max:
                raise _unavailable_error(application)
            calls[label] += 1
            result = function(body) if takes_raw_body else decode_and_call(function, body, codec, None)
        except HANDLER_EXCEPTIONS as error:
            timer.record_duration(label, ticks() - started_at)
            return partial(_fail, application._error_for_caller(method, error))

        elapsed_s = ticks() - started_at
        # Fast path. CallTimer.spent is inlined here because the extra call costs 60 ns.
        if type(result) is bytes and len(result) <= bytes_max and elapsed_s < slow_s:
            seconds[label] += elapsed_s
            return result
        return partial(application._reply_when_ready, method, result, codec, timer.now() - elapsed_s)

    return direct


def _must_wait(gate: StartGate, session: Session) -> bool:
    # An in-process client may be calling from the ``start`` of this plugin, or of one that starts before it.
    return not gate.is_open and not session.is_in_process


def _unavailable_error(application: Application) -> Unavailable:
    if application._stopping:
        error = Unavailable("the node is stopping")
    else:
        error = Unavailable(f"{application._running_max} handlers are running, the limit (handlers.running_max)")
    keep_outcome(error)
    return error


def _fail(error: RelayError, session: Session, answer: IResponder) -> None:
    answer.fail(error)


def _is_congested(session: Session) -> bool:
    """Return whether the caller is disconnected or has too much data waiting to be sent to it."""
    peer = session.peer
    if peer is None:
        # The caller of a forwarded call is connected to another worker, which limits what waits for it.
        return session.id != FORWARDED_CALLER_ID
    return peer.queued_bytes() > QUEUED_BYTES_MAX
