"""Who sees messages on their way through the node: the console's live traces, and the spans of OpenTelemetry.

    accepted ─▶ hooked ─▶ stored ─▶ passed (to other nodes) ─▶ delivered, sent

The seams of the hub are set while there is a witness, and None otherwise: then a message costs nothing more. While a
message that was accepted is carried out, ``CURRENT`` is the trace that it belongs to: for log lines, and for what
follows from it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from msgspec import structs

from relay.wire import kinds
from relay.wire.internode import Target

if TYPE_CHECKING:
    from relay.core.hub import Accepted, Hub
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

CURRENT: Final[ContextVar[str]] = ContextVar("traceparent", default="")
"""The ``traceparent`` of what is carried out now; '' outside a trace. A witness sets it in ``accepted``."""


def within(traceparent: str, function: Callable[..., object], *args: object) -> None:
    """Call ``function`` as a part of that trace."""
    before = CURRENT.get()
    CURRENT.set(traceparent)
    try:
        function(*args)
    finally:
        CURRENT.set(before)


class MessageObserver:
    """What each method is told of has just happened."""

    def wants(self, message: Message) -> bool:
        """Whether it is to be told that ``message`` is accepted. Not asked where it has to be told of others anyway."""
        return True

    def accepted(self, session: Session, message: Message) -> None:
        """``session`` sent it; nothing has looked at it yet. Its fields may be replaced."""

    def hooked(self, label: str, args: tuple[Any, ...], result: object, seconds: float) -> None:
        """The hook ``label`` was called with ``args``, and took so long."""

    def stored(self, event: Message) -> None:
        """A history has it."""

    def passed(self, message: Message, nodes: int) -> None:
        """So many other nodes get it."""

    def delivered(self, message: Message, receivers: Iterable[Session], reached: int) -> None:
        """It was for these sessions, and reached so many."""

    def sent(self, session: Session, message: Message) -> None:
        """It goes to one session alone: an answer, a call, a message of a queue."""


class MessageObservers:
    """Of one hub."""

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self._all: tuple[MessageObserver, ...] = ()

    def add(self, witness: MessageObserver) -> None:
        """Tell it from now on."""
        self._set((*self._all, witness))
        self._hub.on_sent += (witness.sent,)

    def remove(self, witness: MessageObserver) -> None:
        """The opposite."""
        self._set(tuple(each for each in self._all if each is not witness))
        self._hub.on_sent = tuple(told for told in self._hub.on_sent if told != witness.sent)

    def _set(self, witnesses: tuple[MessageObserver, ...]) -> None:
        hub, self._all = self._hub, witnesses
        hub.on_accepted = _accepting(witnesses)
        hub.wanted = witnesses[0].wants if len(witnesses) == 1 else None
        hub.on_stored = _all([each.stored for each in witnesses])
        hub.on_delivered = _all([each.delivered for each in witnesses])
        hub.hooks.follow(_all([each.hooked for each in witnesses]))
        if isinstance(hub.elsewhere, ObservedRemoteNodes):
            hub.elsewhere = hub.elsewhere.watched
        passed = _all([each.passed for each in witnesses])
        if passed is not None and hub.elsewhere is not None:
            watched: Any = ObservedRemoteNodes(hub.elsewhere, passed)
            hub.elsewhere = watched


def _accepting(witnesses: tuple[MessageObserver, ...]) -> Accepted | None:
    """What tells them of a message before it is carried out; None for none."""
    if not witnesses:
        return None

    def accept(session: Session, message: Message, carry_out: Callable[[Session, Message], object]) -> None:
        before = CURRENT.get()
        try:
            for each in witnesses:
                each.accepted(session, message)
            carry_out(session, message)
        finally:
            CURRENT.set(before)

    return accept


def _all(functions: list[Callable[..., None]]) -> Callable[..., None] | None:
    """One that calls all of them; None for none."""
    if len(functions) < 2:
        return functions[0] if functions else None

    def tell(*args: Any) -> None:
        for each in functions:
            each(*args)

    return tell


class ObservedRemoteNodes:
    """The other nodes (``IElsewhere``), with a word about each message that they get."""

    def __init__(self, watched: Any, passed: Callable[[Message, int], None]) -> None:
        self.watched = watched
        self._passed = passed

    def __getattr__(self, name: str) -> Any:
        return getattr(self.watched, name)

    def publish(self, realm: str, event: Message, *more: Any) -> int:
        """As ``IElsewhere.publish``."""
        nodes: int = self.watched.publish(realm, event, *more, _mark(event))
        self._passed(event, nodes)
        return nodes

    def tell(self, realm: str, target: Any, message: Message, *more: Any) -> int:
        """As ``IElsewhere.tell``."""
        nodes: int = self.watched.tell(realm, _marked(target, message), message, *more)
        self._passed(message, nodes)
        return nodes

    def pull(self, node: int, realm: str, target: Any, message: Message, *more: Any) -> Any:
        """As ``IElsewhere.pull``."""
        self._passed(message, 1)
        return self.watched.pull(node, realm, _marked(target, message), message, *more)


def _mark(message: Message) -> str:
    """By what other nodes know that somebody follows a message."""
    followed = message.get(kinds.FOLLOWED)
    return "" if followed is None else str(followed)


def _marked(target: Target, message: Message) -> Target:
    mark = _mark(message)
    return structs.replace(target, way=mark) if mark else target
