"""Carries out the operations of ``relay.admin.schema.catalog``, whoever asks.

    HTTP, gRPC, $admin.NAME, code in the node ──▶ Desk.carry_out(operation, request, caller) ──▶ the part that does it

A face reads the request, finds out who the caller is, and writes the reply or the ``RelayError``. What holds for all is
here: the caller's permission, and a line in the log for everything that changes something.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from typing import Any, Final, Protocol, TypeVar

import attrs
import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay import errors
from relay.admin.schema.base import Operation, Permission, Reply, Request
from relay.admin.schema.catalog import OPERATIONS
from relay.config.auth import EVERYTHING as EVERY_PATTERN
from relay.core.observers import within
from relay.core.permissions import Permissions
from relay.util.log_throttle import LogThrottle
from relay.wire import kinds
from relay.wire.message import Fields

Asked = TypeVar("Asked", bound=Request)
Answered = TypeVar("Answered", bound=Reply)

REQUEST_LETTERS_MAX: Final = 500
"""Of a request in the log."""
EVERY_NAME: Final = Permissions(EVERY_PATTERN)
EVERYTHING: Final[frozenset[Permission]] = frozenset(("read", "publish", "operate", "admin"))

log = Logger(namespace="relay.admin.desk")


@attrs.frozen(kw_only=True)
class Caller:
    """Who asks. ``who`` and ``address`` are for the log; ``realm``: the one it acts in, '' for all of them; ``may``:
    which names its messages may go to; ``source``: by what in the configuration it was let in over HTTP; ``token``: a
    client's, by which it came; ``trace``: what its request is a part of, as fields of a message. ``relayed``: through
    another node, which asks all; it may want ``only`` some rows of a list, by name."""

    who: str
    address: str = ""
    realm: str = ""
    permissions: frozenset[Permission] = EVERYTHING
    may: Permissions = EVERY_NAME
    source: bytes = b""
    token: str = attrs.field(default="", repr=False)
    trace: Fields | None = None
    relayed: bool = False
    only: tuple[str, ...] = ()

    @property
    def of_node(self) -> bool:
        """Whether it may see what tells of all realms: who runs the node is in none, or in ``default``."""
        return self.realm in ("", "default")

    def check_of_node(self) -> None:
        """Raises ``Denied`` for one that belongs to another realm."""
        if not self.of_node:
            raise errors.Denied(f"this operation covers all realms; the caller belongs to realm {self.realm}")


class RemoteDispatcher(Protocol):
    """The other nodes."""

    def alone(self, operation: Operation[Any, Any], request: Request) -> bool:
        """Whether this process carries it out without them."""

    def carry_out(
        self, operation: Operation[Asked, Answered], request: Asked, caller: Caller, part: Callable[[Any, Caller], Any]
    ) -> Awaitable[Answered]:
        """The reply of all nodes that are meant. ``part`` does what concerns this one."""


class AdminDispatcher:
    """One per node. Parts of the node take operations with ``take``, each operation is taken once."""

    def __init__(self, clock: IReactorTime) -> None:
        self._seldom = LogThrottle(clock)
        self._others: RemoteDispatcher | None = None
        self._taken: dict[str, Callable[[Any, Caller], Any]] = {}

    def join(self, others: RemoteDispatcher) -> None:
        """Have other nodes carry out what concerns all."""
        self._others = others

    def take(
        self, operation: Operation[Asked, Answered], function: Callable[[Asked, Caller], Answered | Awaitable[Answered]]
    ) -> None:
        """From now on ``function`` does ``operation``."""
        assert operation.name not in self._taken, operation.name
        self._taken[operation.name] = function

    def take_stream(
        self, operation: Operation[Asked, Answered], function: Callable[[Asked, Caller], AsyncGenerator[Answered, None]]
    ) -> None:
        """The same for one that follows something."""
        assert operation.follows
        self._taken[operation.name] = function

    def follow(
        self, operation: Operation[Asked, Answered], request: Asked, caller: Caller
    ) -> AsyncGenerator[Answered, None]:
        """Replies from now on; to be closed. Raises ``RelayError`` as ``carry_out``."""
        _check(operation, request, caller)
        found: AsyncGenerator[Answered, None] = self._taken[operation.name](request, caller)
        return found

    async def carry_out(self, operation: Operation[Asked, Answered], request: Asked, caller: Caller) -> Answered:
        """The reply. Raises ``RelayError``: ``Denied`` without the permission, else whatever the operation says."""
        try:
            _check(operation, request, caller)
            if operation.follows:
                raise errors.Unsupported(f"{operation.name} is a stream: ask for it over HTTP or as a client")
            part = self._taken[operation.name]
            if caller.relayed or self._others is None or self._others.alone(operation, request):
                found = part(request, caller)
            else:
                found = self._others.carry_out(operation, request, caller, part)
            # Not ``Awaitable``: asking whether something is a struct costs a tenth.
            reply: Answered = found if isinstance(found, operation.reply) else await found
        except errors.RelayError as error:
            self._note(operation, request, caller, f"{error.label}: {error}")
            raise
        self._note(operation, request, caller, "done")
        return reply

    async def ask(self, name: str, request: Mapping[str, Any], realm: str = "") -> Reply:
        """The same for code in the node, by the operation's name. Also raises ``NotFound`` and ``BadBody``."""
        operation = OPERATIONS.get(name)
        if operation is None:
            raise errors.NotFound(f"there is no operation {name!r}")
        try:
            wanted = msgspec.convert(request, operation.request)
        except msgspec.ValidationError as error:
            raise errors.BadBody(f"{name}: {error}") from None
        reply: Reply = await self.carry_out(operation, wanted, Caller(who="the node", realm=realm))
        return reply

    def _note(self, operation: Operation[Any, Any], request: Request, caller: Caller, outcome: str) -> None:
        """The line of an operation that changes something."""
        if operation.reads:
            return
        if caller.trace:
            within(caller.trace[kinds.TRACEPARENT], self._tell, operation, request, caller, outcome)
        else:
            self._tell(operation, request, caller, outcome)

    def _tell(self, operation: Operation[Any, Any], request: Request, caller: Caller, outcome: str) -> None:
        others = 0
        if operation.permission == "publish":
            # Thousands a second: a line now and then.
            due = self._seldom.due(f"{caller.who} {operation.name} {outcome}")
            if due is None:
                return
            others = due
        log.info(
            "{who} from {address}{way}: {operation} {request}: {outcome}{more}",
            who=caller.who, address=caller.address or "this machine", operation=operation.name,
            way=", by way of another node" if caller.relayed else "",
            request=msgspec.json.encode(request.shown()).decode()[:REQUEST_LETTERS_MAX], outcome=outcome,
            more=f" ({others} more like it)" if others else "",
        )  # fmt: skip


def _check(operation: Operation[Any, Any], request: Request, caller: Caller) -> None:
    """Raises ``Denied``."""
    if operation.permission not in caller.permissions:
        raise errors.Denied(f"{operation.name} needs {_with_cure(operation.permission)}")
    more = request.needs()
    if more is not None and more not in caller.permissions:
        raise errors.Denied(f"{operation.name} with this request needs {_with_cure(more)}")


def _with_cure(permission: Permission) -> str:
    return f"the permission {permission}; `relay key api NAME --role {permission}` makes a key that has it"
