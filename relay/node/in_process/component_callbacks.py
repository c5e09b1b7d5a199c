"""Runs the callbacks of an Autobahn component as invocations, and reports their errors.

Autobahn calls a component itself, so each callback is replaced by a function that invokes it. Autobahn also passes
every exception to ``onUserError``, and logs it. Errors are therefore reported from there, and not by the entries.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import Context, copy_context
from functools import partial, wraps
from typing import Any, Final

from autobahn.wamp import message as wamp
from autobahn.wamp.exception import ApplicationError
from twisted.internet.defer import CancelledError, Deferred, maybeDeferred
from twisted.python.failure import Failure

from relay.hosting.asyncio_choice import chosen_loop
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import Host
from relay.hosting.invocation import Invocation

LIFECYCLE_METHODS: Final = ("onConnect", "onJoin", "onLeave", "onDisconnect")


class ComponentCallbacks:
    """Adapts one instance of a component. Raises ``ConfigError`` if it needs an event loop that the reactor lacks.

    Args:
        name: The name under which operators see the component.
    """

    def __init__(self, host: Host, name: str, session_class: type) -> None:
        self._host = host
        self._name = name
        self._loop = chosen_loop(session_class, f"the component {name}", host.clock)
        self._other_code = self._create_entry("a callback")
        self._failed_context: Context | None = None  # That of the failure which Autobahn is about to handle.

    def adapt(self, instance: Any) -> None:
        """Replace the instance's lifecycle methods, and follow its errors."""
        for method in LIFECYCLE_METHODS:
            setattr(instance, method, self._wrap(getattr(instance, method), self._create_entry(method)))
        instance.onConnect = partial(self._connect, instance.onConnect)
        self._handle_user_error = instance.onUserError  # The component may have overridden it.
        instance.onUserError = self._report_user_error

    def adapt_request(self, instance: Any, request: object) -> None:
        """Replace the callback of a registration or subscription that the instance is sending."""
        if isinstance(request, wamp.Register) and request.request in instance._register_reqs:
            holder = instance._register_reqs[request.request].endpoint
            holder.fn = self._wrap(holder.fn, self._create_entry(request.procedure, copy_context()))
        elif isinstance(request, wamp.Subscribe) and request.request in instance._subscribe_reqs:
            holder = instance._subscribe_reqs[request.request].handler
            holder.fn = self._wrap(holder.fn, self._create_entry(request.topic, copy_context()))

    def call_in_new_context(self, function: Callable[..., object], *args: object) -> None:
        """Call Autobahn, so that what else it calls, such as an observer, sees no other call's variables."""
        self._other_code.new_context().run(function, *args)

    def report(self, source: str, error: BaseException | Failure) -> None:
        """Pass an error to operators and to error trackers."""
        errors = self._host.errors
        if errors is not None:
            is_cancellation = isinstance(getattr(error, "value", error), CancelledError)
            note = errors.record if is_cancellation else errors.report
            note(self._name, ErrorKind.COMPONENT, source, error)

    def _create_entry(self, source: str, context: Context | None = None) -> Entry:
        return Entry(
            self._host,
            self._name,
            ErrorKind.COMPONENT,
            source,
            label=f"the component {self._name}",
            loop=self._loop,
            is_expected=lambda error: True,
            context=context,
            is_short_lived=True,
        )

    def _wrap(self, function: Callable[..., Any], entry: Entry) -> Callable[..., Any]:
        @wraps(function, updated=())
        def invoke(*args: Any, **kwargs: Any) -> Any:
            context = entry.new_context()
            try:
                result = entry.invoke(lambda: function(*args, **kwargs), context=context)
            except BaseException:
                self._failed_context = context
                raise
            if isinstance(result, Invocation):
                result.addErrback(self._remember_context, result)
            return result

        return invoke

    def _connect(self, on_connect: Callable[[], object]) -> Deferred[Any]:
        """Call ``onConnect``, which is the one callback whose failure Autobahn does not handle."""
        return maybeDeferred(on_connect).addErrback(self._report_user_error, "While firing onConnect")

    def _remember_context(self, failure: Failure, invocation: Invocation) -> Failure:
        self._failed_context = invocation.context
        return failure

    def _report_user_error(self, failure: Failure | BaseException, description: str) -> Any:
        context = copy_context() if self._failed_context is None else self._failed_context.copy()
        self._failed_context = None
        # For a procedure, Autobahn's description is only the error's message.
        if description.startswith("While "):
            context.run(self.report, description.removeprefix("While ").removeprefix("firing "), failure)
        elif not isinstance(getattr(failure, "value", failure), ApplicationError):  # That is an answer to the caller.
            context.run(self.report, "a procedure", failure)
        return context.run(self._handle_user_error, failure, description)
