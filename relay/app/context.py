"""What a handler is given when it asks for it: its caller, and the ways to other clients (``docs/handlers.md``)."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any

from twisted.internet.task import deferLater

from relay.app.arguments import encode
from relay.errors import FilterError
from relay.wire import kinds
from relay.wire.bodies import decode_body
from relay.wire.events import fields_of
from relay.wire.message import Message
from relay.wire.trace_context import continued

if TYPE_CHECKING:
    from relay.app import Application
    from relay.core.sessions.session import Session


class Context:
    """One call. ``session``: the caller's; ``message``: as it came; ``route``: the method's name in full."""

    __slots__ = ("_application", "message", "route", "session")

    def __init__(self, application: Application, session: Session, message: Message, route: str) -> None:
        self._application = application
        self.session = session
        self.message = message
        self.route = route

    @property
    def user(self) -> str:
        """The caller's user, '' while unbound."""
        return self.session.user

    @property
    def metadata(self) -> dict[str, str]:
        """The message's metadata; not to be changed."""
        found: dict[str, str] = self.message.get(kinds.METADATA) or {}
        return found

    async def push(
        self, name: str, value: Any = None, metadata: dict[str, str] | None = None, **extras: Any
    ) -> None:
        """Tell the caller. Raises ``NoReceiver`` when its session has ended. ``extras``: ``ttl_ms``, ``conflation_key``
        and the like, as clients give them."""
        self._application.node.push_session(self.session, self._message(kinds.PUSH, name, value, metadata, extras))

    async def pull(
        self,
        name: str,
        value: Any = None,
        type: Any = Any,
        deadline_s: float | None = None,
        metadata: dict[str, str] | None = None,
    ) -> Any:
        """Ask the caller; its answer as ``type``. Raises the ``RelayError`` that it answered, or ``BadBody``."""
        question = self._message(kinds.PULL, name, value, metadata)
        reply = await self._application.node.pull_session(self.session, question, deadline_s)
        check_plain(reply)
        return decode_body(reply.body, reply.codec, type)

    async def publish(
        self, channel: str, value: Any = None, metadata: dict[str, str] | None = None, as_caller: bool = False,
        **extras: Any,
    ) -> int:  # fmt: skip
        """Publish on a channel, with ``as_caller`` in the caller's name; how many sessions it reached. ``extras`` as in
        ``push``."""
        message = self._message(kinds.PUBLISH, channel, value, metadata, extras)
        if as_caller:
            message.sender = self.session.sender
        reached: int | Awaitable[int] = self._application.node.publish(self.session.realm.name, message)
        return await reached if isinstance(reached, Awaitable) else reached

    async def push_user(
        self, user: str, name: str, value: Any = None, device: str = "", metadata: dict[str, str] | None = None,
        **extras: Any,
    ) -> tuple[int, int]:  # fmt: skip
        """Tell all sessions of a user, or one device; how many were addressed, and reached. ``extras``: as in
        ``push``."""
        message = self._message(kinds.PUSH, name, value, metadata, extras)
        return self._application.node.push_user(self.session.realm.name, user, device, message)

    def bind(self, user: str) -> None:
        """From now on the caller's session speaks for ``user`` ('' for nobody). Raises ``RelayError``."""
        self._application.node.bind(self.session, user)

    async def sleep(self, seconds: float) -> None:
        """Let others run for ``seconds``."""
        await deferLater(self._application.clock, seconds)

    def _message(
        self, kind: int, name: str, value: Any, metadata: dict[str, str] | None, extras: dict[str, Any] | None = None
    ) -> Message:
        body, codec = encode(value, self.message.codec)
        fields = fields_of({**(extras or {}), "metadata": metadata}) if extras or metadata else None
        return Message(kind, name, body, codec, fields=continued(fields, self.message.fields))


def check_plain(message: Message) -> None:
    """Handlers negotiate no transfer filters: the core undoes them before. Raises ``FilterError``."""
    if message.fields is not None and kinds.FILTERS in message.fields:
        raise FilterError("the body has a transfer filter; handlers cannot read it")
