"""Presents the handlers to the core, as the providers of their names."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

from zope.interface import classImplements

from relay.app.arguments import ArgumentDecoder
from relay.app.context import Context
from relay.app.results import choose_sender
from relay.app.routing import RouteSpec
from relay.app.type_checks import parameter_warnings, result_warnings
from relay.errors import NoProvider
from relay.interfaces import ILocalProvider, IResponder
from relay.wire import kinds
from relay.wire.message import Message
from relay.wire.typed.pydantic_bodies import is_model_class
from relay.wire.typed.results.annotations import result_type_of
from relay.wire.typed.unenforced import alias_gaps, parameter_gaps, result_gaps

if TYPE_CHECKING:
    from relay.app.application import Application
    from relay.core.sessions.session import Session
    from relay.hosting.entry import Entry
    from relay.hosting.limits import RunningLimit
    from relay.hosting.start_gate import StartGate


class Method:
    """A handler method together with the decoder for its arguments.

    The ``Application`` that registers it sets ``entry``, ``limit`` and ``start_gate``.
    """

    __slots__ = (
        "arguments",
        "entry",
        "function",
        "label",
        "limit",
        "plain_class",
        "result_type",
        "send_reply",
        "start_gate",
        "stream",
        "takes_context",
        "where",
    )

    entry: Entry
    limit: RunningLimit

    def __init__(self, found: RouteSpec, built_in: bool = False) -> None:
        self.start_gate: StartGate | None = None
        self.label = found.names[0] or "**"
        self.where = found.where
        self.function = found.function
        self.stream = found.stream
        is_own = built_in or self.label.startswith("$")
        self.arguments = ArgumentDecoder(found.function, Context, found.where, built_in, keeps_empty_text=not is_own)
        self.takes_context = bool(self.arguments.context)
        self.result_type = Any if is_own or not found.pull else result_type_of(found.function)
        self.send_reply = choose_sender(self.result_type)
        self.plain_class = self.result_type if is_model_class(self.result_type) else None
        """The result's model. ``result_type`` is never awaitable, and asking an instance whether it is takes 2 us."""

    def type_warnings(self) -> list[str]:
        """Return a warning for each annotation that is probably a mistake."""
        warnings: list[str] = []
        for parameter in self.arguments.parameters:
            warnings += parameter_warnings(parameter)
        warnings += result_warnings(self.result_type)
        return [f"{self.where}: {warning}" for warning in warnings]

    def annotation_gaps(self) -> list[str]:
        """Describe each check or filter that the annotations declare, and that relay cannot apply."""
        gaps = [gap for parameter in self.arguments.parameters for gap in parameter_gaps(parameter)]
        # The decoder's parameters no longer have a ``Field()`` as their default.
        for declared in inspect.signature(self.function).parameters.values():
            gaps += alias_gaps(declared.name, [declared.default])
        return [f"{self.where}: {gap}" for gap in gaps + result_gaps(self.result_type)]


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

    def push(self, session: Session, message: Message) -> None:
        method = self.pusher or self._application.unknown_method(self._name, "pusher")
        if method is None:
            raise NoProvider(f"{self._name} accepts no pushes", temporary=False)
        self._application.push(method, session, message)


classImplements(Route, ILocalProvider)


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


classImplements(UnknownRoutes, ILocalProvider)
