"""The ``Context`` argument of application handlers: access to the caller and to other clients.

See ``docs/guides/plugins.md``.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Any

from twisted.internet.task import deferLater

from relay.app.arguments import encode
from relay.errors import FilterError
from relay.hosting.portable_deferred import PortableDeferred
from relay.wire import kinds
from relay.wire.bodies import decode_body, refuse_masked_secrets
from relay.wire.events import fields_of
from relay.wire.message import Message
from relay.wire.trace_context import with_trace_context_of
from relay.wire.typed.protobuf_bodies import is_message

if TYPE_CHECKING:
    from relay.app.application import Application
    from relay.core.sessions.session import Session


class Context:
    """The context of one handler invocation.

    Attributes:
        session: The caller's session.
        message: The message that invoked the handler.
        route: The handler's full route name.
    """

    __slots__ = ("_application", "message", "route", "session")

    def __init__(self, application: Application, session: Session, message: Message, route: str) -> None:
        self._application = application
        self.session = session
        self.message = message
        self.route = route

    @property
    def user(self) -> str:
        """The caller's user name, or "" if the session is not bound to a user."""
        return self.session.user

    @property
    def metadata(self) -> dict[str, str]:
        """The message's metadata. Do not modify it."""
        metadata: dict[str, str] = self.message.get(kinds.METADATA) or {}
        return metadata

    async def push(self, name: str, value: Any = None, metadata: dict[str, str] | None = None, **extras: Any) -> None:
        """Send a one-way message to the caller.

        Args:
            extras: Message options such as ``ttl_ms`` and ``conflation_key``, as in the client API.

        Raises:
            NoReceiver: The caller's session has ended.
        """
        self._application.node.push_session(
            self.session, self._build_message(kinds.PUSH, name, value, metadata, extras)
        )

    async def call(
        self,
        name: str,
        value: Any = None,
        type: Any = Any,
        deadline_s: float | None = None,
        metadata: dict[str, str] | None = None,
    ) -> Any:
        """Call the procedure ``name`` on the caller, and return its reply decoded as ``type``.

        Raises:
            RelayError: The caller replied with an error, disconnected or missed the deadline.
            BadBody: The reply cannot be decoded as ``type``.
        """
        request = self._build_message(kinds.PULL, name, value, metadata)
        refuse_masked_secrets(value, request.body, request.codec)
        reply = await self._application.node.call_session(self.session, request, deadline_s)
        check_plain(reply)
        return decode_body(reply.body, reply.codec, type)

    pull = call  # The protocol's name for a call.

    async def publish(
        self,
        channel: str,
        value: Any = None,
        metadata: dict[str, str] | None = None,
        as_caller: bool = False,
        **extras: Any,
    ) -> int:
        """Publish ``value`` on a channel, and return the number of sessions it reached.

        Args:
            as_caller: Show the caller as the sender.
            extras: Message options such as ``ttl_ms`` and ``conflation_key``.
        """
        message = self._build_message(kinds.PUBLISH, channel, value, metadata, extras)
        if as_caller:
            message.sender = self.session.sender
        node = self._application.node
        # ``INode`` does not require this method.
        publish = getattr(node, "publish_and_confirm", node.publish)
        reached: int | Awaitable[int] = publish(self.session.realm.name, message)
        if isinstance(reached, int):  # This is the usual case, and much cheaper to test for than an abstract class.
            return reached
        return await reached if isinstance(reached, Awaitable) else reached

    async def push_user(
        self,
        user: str,
        name: str,
        value: Any = None,
        device: str = "",
        metadata: dict[str, str] | None = None,
        *,
        count: bool = True,
        **extras: Any,
    ) -> tuple[int, int]:
        """Send a one-way message to all of a user's sessions, or only to ``device``.

        Args:
            count: If False, return once the message has been handed on to the other nodes, without their counts.
            extras: Message options such as ``ttl_ms`` and ``conflation_key``.

        Returns:
            The number of sessions addressed and the number reached, on all nodes that answer. Both are 0 if its
            ``level`` or a rule in ``pushes`` has put the message into the user's inbox.
        """
        message = self._build_message(kinds.PUSH, name, value, metadata, extras)
        if not count:
            message.flags |= kinds.NO_COUNT
        node = self._application.node
        realm = self.session.realm.name
        return await node.push_user_and_count(realm, user, device, message)

    def bind(self, user: str) -> None:
        """Bind the caller's session to ``user``, or unbind it with "". Raises ``RelayError`` if that is not allowed."""
        self._application.node.bind(self.session, user)

    async def sleep(self, seconds: float) -> None:
        """Wait for ``seconds`` without blocking the reactor."""
        await PortableDeferred(deferLater(self._application.clock, seconds))

    def _build_message(
        self, kind: int, name: str, value: Any, metadata: dict[str, str] | None, extras: dict[str, Any] | None = None
    ) -> Message:
        # Only a reply follows the caller's codec for a Protobuf message. Other receivers expect the binary form.
        body, codec = encode(value, kinds.PROTOBUF if is_message(value) else self.message.codec)
        fields = fields_of({**(extras or {}), "metadata": metadata}) if extras or metadata else None
        return Message(kind, name, body, codec, fields=with_trace_context_of(fields, self.message.fields))


def check_plain(message: Message) -> None:
    """Raise ``FilterError`` if the body is still encoded by a transfer filter, such as compression.

    The core removes filters before it calls a handler.
    """
    if message.fields is not None and kinds.FILTERS in message.fields:
        raise FilterError("the body has a transfer filter; handlers cannot read it")
