"""Implements ``channel.follow``, through an in-process client that has only the caller's permissions.

The subscription is an ordinary one, so it receives the publications of all processes, whatever their version. The front
ends end the stream when the caller's credentials change or expire.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncGenerator
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.bodies import describe_body
from relay.admin.schema.channels import FOLLOW_CHANNEL, EventShown, FollowChannel
from relay.core.authorization import require
from relay.core.sessions.internal_session import helper_identity
from relay.errors import Denied, LimitExceeded, RelayError, Unavailable
from relay.util.cycles import copy_error
from relay.wire import kinds
from relay.wire.names import GROUP_PREFIX

if TYPE_CHECKING:
    from relay.client.events import Event
    from relay.core.hub import Hub
    from relay.node.in_process.service import InProcessService
    from relay.wire.message import Message

STREAMS_PER_REALM_MAX: Final = 20
UNSENT_MAX: Final = 1000
UNSENT_BYTES_MAX: Final = 1 << 20


class ChannelFollower:
    """Handles ``channel.follow``."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub, clients: InProcessService) -> None:
        self._hub = hub
        self._clients = clients
        self._stream_realms: list[str] = []
        dispatcher.register_stream(FOLLOW_CHANNEL, self._follow)

    def _follow(self, request: FollowChannel, caller: Caller) -> AsyncGenerator[EventShown]:
        if request.channel.startswith(GROUP_PREFIX):
            raise Denied("following a shared subscription would take messages from its members; follow its channel")
        require(caller.name_permissions, "subscribe", "channel", request.channel)
        return self._stream(request.channel, caller)

    async def _stream(self, channel: str, caller: Caller) -> AsyncGenerator[EventShown]:
        realm = caller.realm
        if self._stream_realms.count(realm) >= STREAMS_PER_REALM_MAX:
            raise LimitExceeded(f"{STREAMS_PER_REALM_MAX} operators are following channels in this realm; stop one")

        backlog = _Backlog()
        client = None
        self._stream_realms.append(realm)
        try:
            client = await self._clients.connect_as(helper_identity(realm, caller.name_permissions))
            await client.subscribe(channel, backlog.add, on_end=backlog.end)
            yield EventShown(channel=channel, subscribed=True)
            while True:
                message, skipped = await backlog.take()
                yield self._describe(message, skipped, caller)
        finally:
            self._stream_realms.remove(realm)
            if client is not None:
                Deferred.fromCoroutine(client.close())  # A generator that is being closed must not wait.

    def _describe(self, message: Message, skipped: int, caller: Caller) -> EventShown:
        get = message.get
        return EventShown(
            channel=message.name,
            at_ms=get(kinds.ACCEPTED_AT, 0) or int(self._hub.unix_time() * 1000),
            offset=get(kinds.OFFSET, 0),
            user=get(kinds.FROM_USER, ""),
            metadata=get(kinds.METADATA, {}),
            tags=get(kinds.TAGS, {}),
            skipped=skipped,
            **describe_body(message.body, message.codec, caller.verbatim_bodies),
        )


class _Backlog:
    """The events that the caller has not read yet. If it reads too slowly, the oldest are dropped and counted."""

    def __init__(self) -> None:
        self._messages: deque[tuple[Message, int]] = deque()
        self._bytes = 0
        self._skipped = 0
        self._error: RelayError | None = None
        self._waiter: Deferred[None] | None = None

    def add(self, event: Event) -> None:
        message = event.message
        size = len(message.body) + len(repr(message.fields))
        self._messages.append((message, size))
        self._bytes += size
        while len(self._messages) > UNSENT_MAX or (self._bytes > UNSENT_BYTES_MAX and len(self._messages) > 1):
            self._pop()
            self._skipped += 1
        self._wake()

    def end(self, error: RelayError | None) -> None:
        self._error = error or Unavailable("the node has ended the subscription")
        self._wake()

    async def take(self) -> tuple[Message, int]:
        """Return the next event and the number dropped before it. Raises the error that ended the subscription."""
        while not self._messages:
            if self._error is not None:
                raise copy_error(self._error)
            self._waiter = Deferred()
            await self._waiter
        skipped = self._skipped
        self._skipped = 0
        return self._pop(), skipped

    def _pop(self) -> Message:
        message, size = self._messages.popleft()
        self._bytes -= size
        return message

    def _wake(self) -> None:
        waiter = self._waiter
        self._waiter = None
        if waiter is not None and not waiter.called:
            waiter.callback(None)
