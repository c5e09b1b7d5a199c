"""Registers a node's handlers, and passes calls and pushes to them.

A handler is called through its ``Entry``, which reports its unexpected exceptions. Calls are the hot path, so the first
half of ``Entry.invoke`` is inlined here, and the time that is recorded includes encoding the reply.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Hashable, Iterable
from inspect import isasyncgenfunction
from types import CoroutineType
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import CancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from relay.app.context import Context, check_plain
from relay.app.providers import Method, Route, UnknownRoutes
from relay.app.replies import FORWARDED_CALLER_ID, stream_replies
from relay.app.routing import RouteSpec, routes_of
from relay.config import Handlers
from relay.errors import Cancelled, ConfigError, InternalError, RelayError, Unavailable
from relay.hosting.call_timing import CallTimer
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import CLEANUP_S_MAX, Host
from relay.hosting.invocation import Invocation
from relay.hosting.limits import RunningLimit
from relay.hosting.start_gate import StartGate
from relay.interfaces import ICountingNode, ILocalProvider, IResponder
from relay.util.coroutines import APPLICATION_EXCEPTIONS
from relay.wire import kinds
from relay.wire._call_fields import FROM_WAMP
from relay.wire._handler_errors import for_caller, has_invalid_data, keep_outcome
from relay.wire.message import Message
from relay.wire.typed.unenforced import refuse_gaps

if TYPE_CHECKING:
    from relay.core.metrics import Metrics
    from relay.core.sessions.session import Session

RUNNING_MAX: Final = "handlers.running_max"
RUNNING_PER_CLIENT_MAX: Final = "handlers.running_per_client_max"
RESERVED_CALLS: Final = 16
"""How many calls to a built-in procedure each session may have running, however many the others have."""

HANDLER_EXCEPTIONS: Final = (*APPLICATION_EXCEPTIONS, GeneratorExit)
"""The exceptions that are caught from a handler, so that they fail only the current call.

A coroutine must let ``GeneratorExit`` propagate. The code that uses this tuple is not a coroutine, so it can safely
catch ``GeneratorExit`` too.
"""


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
        self,
        node: ICountingNode,
        config: Handlers,
        clock: IReactorTime,
        metrics: Metrics,
        host: Host | None = None,
    ) -> None:
        self.node = node
        self.clock = clock
        self.host = host or Host(clock)
        self._running_max = config.running_max
        self._config = config
        self._stream_limit = (config.running_max, RUNNING_MAX)
        self._stream_limits: list[RunningLimit] = []
        self._handlers = RunningLimit(
            self.host, "handlers", config.running_max, RUNNING_MAX, caller_limit=config.running_per_client_max
        )
        self._limits = [self._handlers]
        self._timer = CallTimer(clock, config.slow_operation_ms)
        self._timer.seconds = metrics.handler_seconds
        self._routes: dict[str, Route] = {}
        self._unknown_routes: dict[str, Route] = {}
        self._stopping = False
        self._keeps_built_in = False
        self.running_pushes: dict[Invocation, float] = {}
        """The handlers that are still working on an accepted push, with the times at which they began."""
        self.plugin_by_procedure: dict[str, str] = {}
        self.plugin_by_handler: dict[int, str] = {}
        self.calls = metrics.handler_calls
        self.seconds = metrics.handler_seconds
        self.errors = self._timer.errors

    # --- registration -------------------------------------------------------------------------------------------------

    def use(self, plugins: Iterable[Any]) -> None:
        """Register the handler objects that each plugin's ``routes()`` returns.

        If an object has a ``prefix`` attribute, it is used as the prefix of the object's route names.
        """
        for plugin in plugins:
            if hasattr(plugin, "routes"):
                for instance in plugin.routes():
                    for spec in routes_of(instance, getattr(instance, "prefix", "")):
                        self._add_route(spec, plugin=plugin)
                        self.plugin_by_handler[id(instance)] = _name_of(plugin)
                        if spec.pull and not spec.unknown:
                            self.plugin_by_procedure |= dict.fromkeys(spec.names, _name_of(plugin))
        refuse_gaps(sorted({gap for method in self._plugin_methods() for gap in method.annotation_gaps()}))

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

    def add_own(self, name: str, function: Callable[..., Any], decode_json: Callable[[bytes], Any]) -> None:
        """Register ``function`` as the built-in procedure ``name``, whose JSON argument ``decode_json`` reads.

        It needs an access check in ``Hub.system_procedure_guards``.
        """
        qualified_name = f"{function.__module__}.{function.__qualname__}"
        stream = isasyncgenfunction(function)
        spec = RouteSpec((name,), function, pull=True, push=False, unknown=False, stream=stream, where=qualified_name)
        self._add_route(spec, built_in=True).arguments.use_json_decoder(decode_json)

    def _add_route(self, spec: RouteSpec, built_in: bool = False, plugin: Any = None) -> Method:
        method = Method(spec, built_in)
        if spec.refuses_unknown_arguments:
            method.arguments.refuse_unknown_keys(method.label)
        method.limit = self._create_limit(method) if method.label.startswith("$") else self._handlers
        method.start_gate = self.host.start_gate_of(plugin)
        method.entry = Entry(
            self.host,
            "" if plugin is None else _name_of(plugin),
            ErrorKind.HANDLER,
            method.label,
            label=method.label,
            loop=self.host.loop_of(plugin),
            timer=self._timer,
            is_expected=self._is_expected,
            failure_text=f"the handler {method.label} failed",
            throttle=self._timer.throttle,
        )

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
        return method

    def _create_limit(self, method: Method) -> RunningLimit:
        """Return the limit of a built-in procedure. Each has its own, so that none can be filled through another."""
        limit = RunningLimit(self.host, f"calls to {method.label}", self._running_max, RUNNING_MAX, RESERVED_CALLS)
        self._limits.append(limit)
        if method.stream:
            self._stream_limits.append(limit)
            limit.resize(*self._stream_limit)
        return limit

    def allow_streams_for(self, connections_max: int) -> None:
        """Let each of that many connections have a call to each built-in stream. These are watches, and mostly wait."""
        if connections_max > self._running_max:
            self._stream_limit = (connections_max, "limits.connections_max")
        else:
            self._stream_limit = (self._running_max, RUNNING_MAX)
        for limit in self._stream_limits:
            limit.resize(*self._stream_limit)

    def providers(self) -> dict[str, ILocalProvider]:
        """Return all routes by name."""
        return dict(self._routes)

    def methods_by_procedure(self) -> dict[str, Method]:
        """Return the application's methods that answer calls, by name. ``@unknown`` handlers have no name."""
        methods = {name: route.puller for name, route in self._routes.items() if not name.startswith("$")}
        return {name: method for name, method in methods.items() if method is not None}

    def type_warnings(self) -> list[str]:
        """Return a warning for each annotation of the application's handlers that is probably a mistake."""
        return sorted({text for method in self._plugin_methods() for text in method.type_warnings()})

    def parameter_types(self) -> list[tuple[str, Any]]:
        """Return the handler's name and the annotation for each parameter that the application's callers fill."""
        methods = self._plugin_methods()
        return [(method.where, each.annotation) for method in methods for each in method.arguments.parameters]

    def _plugin_methods(self) -> list[Method]:
        routes = [*self._routes.values(), *self._unknown_routes.values()]
        methods = {method for route in routes for method in (route.puller, route.pusher) if method is not None}
        return [method for method in methods if method.label[0] != "$"]

    def names_of(self, plugin: str) -> set[str]:
        """Return the names for which a plugin handles calls or pushes. An ``@unknown`` handler has a pattern."""
        patterns = {f"{prefix}.**".lstrip("."): route for prefix, route in self._unknown_routes.items()}
        return {
            name
            for name, route in (self._routes | patterns).items()
            if any(method is not None and method.entry.owner == plugin for method in (route.puller, route.pusher))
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
        return sum(len(limit.running) for limit in self._limits)

    def stop(self, *, keep_built_in: bool = False) -> None:
        """Cancel running handlers. Their callers receive an error saying that the node is stopping.

        Args:
            keep_built_in: Still accept new calls to the ``$`` procedures, until this is called again without it.
                Until then, a handler that its caller has just cancelled is also left to clean up.
        """
        self._stopping = True
        self._keeps_built_in = keep_built_in
        for limit in self._limits:
            limit.cancel_all(spare_s=CLEANUP_S_MAX if keep_built_in else 0)

    # --- calling --------------------------------------------------------------------------------------------------

    def pull(self, method: Method, session: Session, message: Message, answer: IResponder) -> None:
        """Handle a call with ``method``, and send its result or error as the response. Never raises."""
        context = self._new_context(method, session)
        if method.start_gate is not None and _must_wait(method.start_gate, session):
            self._hold_call(method.start_gate, method, session, message, answer, context)
        else:
            self._pull(method, session, message, answer, context)

    def push(self, method: Method, session: Session, message: Message) -> None:
        """Handle a push with ``method``. Raises ``RelayError`` if it fails before it first suspends."""
        context = self._new_context(method, session)
        if method.start_gate is not None and _must_wait(method.start_gate, session):
            self._hold_push(method.start_gate, method, session, message, context)
            return
        try:
            self._push(method, session, message, context)
        except HANDLER_EXCEPTIONS as error:
            raise self._error_for_caller(method, error, context)  # noqa: B904 - an error must not be its own cause

    def _new_context(self, method: Method, session: Session) -> contextvars.Context:
        """Return the context for a handler, with the variables that hooks have set for its message."""
        message = None if self.host.message is None else self.host.message_of(session)
        return method.entry.new_context(None if message is None else message.variables)

    def _hold_call(
        self,
        gate: StartGate,
        method: Method,
        session: Session,
        message: Message,
        answer: IResponder,
        context: contextvars.Context,
    ) -> None:
        """Handle a call once the plugin has started, or else fail it."""
        try:
            self._admit(method, session)
        except RelayError as error:
            answer.fail(error)
            return
        held = gate.wait()
        method.limit.add(held, method.label, self._caller_of(method, session))
        answer.on_cancel = held.cancel
        held.addCallbacks(
            lambda _: self._pull(method, session, message, answer, context), lambda _: answer.fail(gate.error())
        )

    def _hold_push(
        self, gate: StartGate, method: Method, session: Session, message: Message, context: contextvars.Context
    ) -> None:
        """Handle a push once the plugin has started. It counts as accepted, so it does not time out."""
        self._admit(method, session)
        held = gate.wait(may_time_out=False)
        method.limit.add(held, method.label, self._caller_of(method, session))
        held.addCallback(lambda _: self._push(method, session, message, context))
        held.addErrback(self._handle_push_failure, method, context)

    def _pull(
        self, method: Method, session: Session, message: Message, answer: IResponder, context: contextvars.Context
    ) -> None:
        timer = self._timer
        codec = message.codec
        started_at = timer.fast_clock()
        try:
            ctx = self._begin_call(method, session, message)
            from_wamp = message.fields is not None and FROM_WAMP in message.fields
            result = context.run(method.arguments.call, method.function, message.body, codec, ctx, from_wamp)
            if type(result) is bytes:  # Fast path: the result is ready and needs no encoding.
                answer.reply(result, kinds.RAW)
                return
            if method.stream:
                generator = result
                replies = stream_replies(generator, session, answer, codec, self.clock, method.send_reply)
                result = method.entry.begin(replies, context)
                if result is None:
                    return
                result.generator = generator
            elif type(result) is method.plain_class or not hasattr(result, "__await__"):
                method.send_reply(answer, result, codec)
                return
            else:
                result = method.entry.begin_fully(result, context, method.plain_class)
                if type(result) is not Invocation:
                    method.send_reply(answer, result, codec)
                    return
        except HANDLER_EXCEPTIONS as error:
            answer.fail(self._report_and_convert(method, error, context))
            return
        finally:
            timer.record_duration(method.label, timer.fast_clock() - started_at)

        caller = self._caller_of(method, session)
        method.limit.acquire(result, method.label, caller)
        answer.on_cancel = result.cancel
        result.addBoth(self._reply_with_outcome, method, result, caller, codec, answer)
        if answer.done:
            result.cancel()

    def _reply_with_outcome(
        self, outcome: Any, method: Method, invocation: Invocation, caller: Hashable, codec: int, answer: IResponder
    ) -> None:
        method.limit.release(invocation, caller)
        if isinstance(outcome, Failure):
            if outcome.check(CancelledError) and invocation.was_cancelled:
                # Only the caller and a stop cancel a handler. In the first case, the error is never delivered.
                answer.fail(Cancelled() if answer.done else Unavailable("the node is stopping", outcome="unknown"))
            else:
                answer.fail(self._error_for_caller(method, outcome, invocation.context))
        elif not method.stream:
            try:
                method.send_reply(answer, outcome, codec)
            except HANDLER_EXCEPTIONS as error:  # A result that cannot be encoded is a bug in the handler.
                answer.fail(self._report_and_convert(method, error, invocation.context))

    def _push(self, method: Method, session: Session, message: Message, context: contextvars.Context) -> None:
        ctx = self._begin_call(method, session, message)
        started_at = self._timer.fast_clock()
        try:
            result = context.run(method.arguments.call, method.function, message.body, message.codec, ctx)
            if isinstance(result, CoroutineType):
                result = method.entry.begin(result, context)
        except HANDLER_EXCEPTIONS as error:
            method.entry.report_if_unexpected(error, context)
            raise
        finally:
            self._timer.record_duration(method.label, self._timer.fast_clock() - started_at)

        # The push has been accepted, so from here on its sender does not learn of errors.
        if type(result) is not Invocation and hasattr(result, "__await__"):
            try:
                result = method.entry.begin(result, context)
            except HANDLER_EXCEPTIONS as error:
                method.entry.report_if_unexpected(error, context)
                self._handle_push_failure(Failure(error), method, context)
        if type(result) is Invocation:
            method.limit.add(result, method.label, self._caller_of(method, session))
            self.running_pushes[result] = self.clock.seconds()
            result.addBoth(self._end_push, method, result)

    def _end_push(self, outcome: object, method: Method, invocation: Invocation) -> None:
        del self.running_pushes[invocation]
        if isinstance(outcome, Failure):
            self._handle_push_failure(outcome, method, invocation.context)

    def _handle_push_failure(self, failure: Failure, method: Method, context: contextvars.Context) -> None:
        """Keep a ``RelayError`` of an accepted push for operators, since nobody else learns of it."""
        if failure.check(RelayError) and not self._stopping:
            method.entry.report(failure, context, failure_text="")

    def _begin_call(self, method: Method, session: Session, message: Message) -> Context | None:
        """Count the call, and return a ``Context`` if the method takes one. Raises ``RelayError`` to reject it."""
        if self._stopping or method.limit.is_full:
            self._admit(method, session)
        if message.fields is not None:
            try:
                check_plain(message)
            except RelayError as error:
                keep_outcome(error)
                raise
        self.calls[method.label] += 1
        return Context(self, session, message, method.label) if method.takes_context else None

    def _admit(self, method: Method, session: Session) -> None:
        """Raise ``Unavailable`` if the node is stopping, or if too many such calls are running."""
        caller = self._caller_of(method, session)
        if self._stopping and not (self._keeps_built_in and method.label.startswith("$")):
            error = Unavailable("the node is stopping")
        elif method.limit.admits(caller):
            return
        elif method.limit.is_caller_full(caller):
            error = Unavailable(f"too many handlers are running for this client ({RUNNING_PER_CLIENT_MAX})")
        else:
            error = Unavailable(method.limit.description)
        keep_outcome(error)
        raise error

    def _caller_of(self, method: Method, session: Session) -> Hashable:
        """Return the key under which a session's running calls to ``method`` are counted."""
        # Guests can claim any name, but cannot choose their budget.
        if session.budget_owner is not None and method.limit is self._handlers:
            return session.budget_owner
        identity = session.identity
        user = identity.user
        # An empty ``bind`` must not renew a user's share. A gateway's unbound sessions belong to different visitors.
        if identity.dropped_user and not session.may_bind_by_name:
            user = identity.dropped_user
        # Each call from another worker has a stand-in of its own, so those are counted by user. So are the plugins'
        # handlers, because a push's handler outlives its session, and the user could otherwise reconnect to start more.
        if session.id == FORWARDED_CALLER_ID or (user and method.limit is self._handlers):
            return identity.realm, user
        return session.id

    # --- errors -------------------------------------------------------------------------------------------------------

    def _is_expected(self, error: BaseException) -> bool:
        return isinstance(error, RelayError) or (self._stopping and isinstance(error, CancelledError))

    def _report_and_convert(self, method: Method, error: BaseException, context: contextvars.Context) -> RelayError:
        """Report an exception that the method's entry has not seen, and return the error to send to the caller."""
        method.entry.report_if_unexpected(error, context)
        return self._error_for_caller(method, error, context)

    def _error_for_caller(
        self, method: Method, error: BaseException | Failure, context: contextvars.Context
    ) -> RelayError:
        exception = error.value if isinstance(error, Failure) else error
        if isinstance(exception, RelayError):
            if has_invalid_data(exception):
                text = f"encoding the error's data from the handler {method.label} failed"
                method.entry.report(error, context, failure_text=text)
            return for_caller(exception, method.label)
        if self._stopping and isinstance(exception, CancelledError):
            return Unavailable("the node is stopping", outcome="unknown")
        return InternalError("the handler failed")


def _name_of(plugin: object) -> str:
    return getattr(plugin, "name", type(plugin).__name__)


def _must_wait(gate: StartGate, session: Session) -> bool:
    # An in-process client may be calling from the ``start`` of this plugin, or of one that starts before it.
    return not gate.is_open and not session.is_in_process
