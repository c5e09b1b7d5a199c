"""The API for code that runs inside the node, such as handlers and plugins. It implements ``INode``."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from relay import errors
from relay.core.channels.histories import event_of
from relay.core.channels.history_requests import next_cursor
from relay.core.internode.outbound import CANNOT_RECEIVE, able_to_receive
from relay.core.permissions import backend_permissions
from relay.core.rpc.pending_calls import NodeCall
from relay.core.sessions.in_process import ALL_PERMISSIONS
from relay.core.sessions.internal_session import SEQ, InternalSession, helper_identity
from relay.core.sessions.stored.subscriptions import find_encoding_error
from relay.core.timestamps import check_ms
from relay.hosting.awaiting import wait_for
from relay.hosting.contexts import CURRENT_TRACE
from relay.hosting.portable_deferred import PortableDeferred
from relay.interfaces import ICountingNode
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.util.coroutines import defer_outcome, start_coroutine
from relay.wire import internode, kinds
from relay.wire.binary import encode_frame
from relay.wire.events import Event, History, compose
from relay.wire.handshake import SubscribeOptions
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.names import check_pattern

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session

log = Logger()

Operate = Callable[[str, Mapping[str, Any], str], Coroutine[Any, Any, Any]]
"""Executes an admin operation, given its name, its request and a realm."""

OFFSET_MAX: Final = 2**63 - 1
"""The largest number that every store accepts."""


async def no_operations(name: str, request: Mapping[str, Any], realm: str) -> Any:
    """Reject every admin operation. Used when the core runs without the admin service."""
    raise errors.NotFound(f"there is no operation {name!r}")


def no_clients(**settings: Any) -> Deferred[Any]:
    """Refuse to open a client. Used when the core runs without a node's services."""
    return fail(errors.Unsupported("connect needs a whole node"))


DEFAULT_REALM: Final = "default"
"""The realm of listeners that do not set one."""
STALENESS_FIELDS: Final = frozenset((kinds.TTL_MS, kinds.CONFLATION_KEY))
"""Fields that allow a push to be dropped once it is stale."""
_ALL_PERMISSIONS: Final = backend_permissions(ALL_PERMISSIONS, "")


@implementer(ICountingNode)
class NodeApi:
    """Lets code in the node publish, push, call clients and manage subscriptions. There is one per node.

    Messages sent through this API have no sender. Receivers see ``from_…`` fields only if the caller sets them.
    Each Deferred that has to wait is a ``PortableDeferred``, so that any asyncio task can await it.
    """

    def __init__(
        self,
        hub: Hub,
        router: Router,
        sessions: SessionManager,
        operate: Operate = no_operations,
        connect: Callable[..., Deferred[Any]] = no_clients,
    ) -> None:
        self._hub = hub
        self._connect = connect
        self._operate = operate
        self._router = router
        self._sessions = sessions
        self._idle_session: InternalSession | None = None

    def connect(self, **settings: Any) -> Deferred[Any]:
        """Open a client that is connected in process."""
        return PortableDeferred(self._connect(**settings))

    def push_session(self, session: Session, message: Message) -> None:
        """Send a push to one session. Raises ``NoReceiver`` when it has ended."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        if message.fields is not None and message.fields.get(kinds.LEVEL):
            raise errors.Unsupported("level 1 and 2 need a user as target, because an inbox belongs to the user")
        push = msgspec.structs.replace(self._hub.check_size(message), kind=kinds.PUSH, seq=0)
        if push.flags or (push.fields is not None and not STALENESS_FIELDS.isdisjoint(push.fields)):
            self._hub.deliver(push, (session,))
        else:
            session.send(push)

    def call_session(self, session: Session, message: Message, deadline_s: float | None) -> Deferred[Message]:
        """Call a procedure on one session and return its response."""
        limits = self._hub.config.limits
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        if not session.can_receive(Message(kinds.PULL, message.name)):
            raise errors.NoReceiver(CANNOT_RECEIVE)
        if len(session.incoming_calls) >= limits.pending_pulls_max:
            raise errors.LimitExceeded(
                f"the session has {len(session.incoming_calls)} unanswered calls, its limit (limits.pending_pulls_max)",
                temporary=True,
            )

        request = self._hub.adapt_filters(self._hub.check_size(message), session)
        pending = NodeCall(self._hub, session)
        wait_s = limits.deadline_s_default if deadline_s is None else min(deadline_s, limits.deadline_s_max)
        self._hub.wheel.add(pending, wait_s)
        try:
            session.send(msgspec.structs.replace(request, kind=kinds.PULL, seq=pending.provider_seq))
        except Exception:
            pending.finish()
            raise
        return PortableDeferred(pending.deferred)

    pull_session = call_session  # The protocol's name for a call.

    def push_user(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        """Send a push to all of a user's sessions, or only to ``device`` if it is not empty.

        A failure that follows later, as when the user's inbox is full, is logged.

        Returns:
            The number of sessions that were addressed, and the number that the push reached. Each other process that is
            known to have the user, without a lookup, counts as one session.
        """
        try:
            reply = self._request_push(realm, user, device, message, kinds.NO_COUNT)
        except errors.NoReceiver:
            return 0, 0
        if isinstance(reply, Message):
            return _counts_of(reply)

        start_coroutine(_log_if_failed(reply, user, message.name))
        peers = self._hub.remote_nodes
        host_count = 0 if peers is None else peers.find_known(realm, Target(internode.USER, user)).bit_count()
        count = len(able_to_receive(self._sessions_of(realm, user, device), message)) + host_count
        return count, count

    async def push_user_and_count(self, realm: str, user: str, device: str, message: Message) -> tuple[int, int]:
        """Like ``push_user``, but wait for the other processes to count their sessions, or for the user's inbox.

        If ``message`` has the flag ``no_count``, wait only until it has been handed on. Raises ``Unavailable`` if it
        could not be.
        """
        try:
            reply = self._request_push(realm, user, device, message)
            if isinstance(reply, Message):
                return _counts_of(reply)
            return _counts_of(await PortableDeferred(start_coroutine(wait_for(reply))))
        except errors.NoReceiver:
            return 0, 0

    def _request_push(
        self, realm: str, user: str, device: str, message: Message, flags: int = 0
    ) -> Message | Awaitable[Message]:
        """Route a push as a client's is routed. See ``InternalSession.request`` for the result."""
        fields = {**(message.fields or {}), kinds.USER: user}
        if device:
            fields[kinds.DEVICE] = device
        if kinds.METADATA in fields:
            encode_frame(Message(kinds.PUSH, fields=fields))  # The router relies on a decoder to have checked it.
        push = Message(kinds.PUSH, message.name, message.body, message.codec, message.flags | flags, SEQ, fields)

        session = self._idle_session
        self._idle_session = None
        if session is None or session.realm.name != realm:
            session = InternalSession(self._hub, helper_identity(realm, _ALL_PERMISSIONS))
        session.act_for(None)
        if message.sender is not None:
            session.sender = message.sender

        reply = session.request(self._router.push_reserved if push.name[:1] == "$" else self._router.push, push)
        if session.is_reusable and message.sender is None:
            self._idle_session = session
        return reply

    def _sessions_of(self, realm: str, user: str, device: str) -> list[Session]:
        local_realm = self._hub.realms.get(realm)
        sessions = list(local_realm.users.get(user, ())) if local_realm is not None else []
        return [session for session in sessions if not device or session.device == device]

    def publish(self, *args: Any, **options: Any) -> Any:
        """Publish to a channel, given either ``(realm, message)`` or ``(channel, value, **options)``.

        Returns:
            The number of sessions reached. The result is a Deferred if a channel and a value were given, or if the
            message has to be stored before it is delivered.
        """
        message = args[1] if len(args) == 2 else options.get("message")
        if not isinstance(message, Message):
            return self._publish_value(*args, **options)
        realm = args[0] if args else options["realm"]
        reached = self._router.channels.publish_in_realm(realm, self._hub.check_size(message))
        return PortableDeferred(reached) if isinstance(reached, Deferred) else reached

    def _publish_value(
        self,
        channel: str,
        value: Any = b"",
        *,
        realm: str = DEFAULT_REALM,
        sender: Session | None = None,
        codec: str | int | None = None,
        flags: Iterable[str] = (),
        **extras: Any,
    ) -> Deferred[int]:
        """Encode ``value`` and publish it, with the same options that clients have."""
        if CURRENT_TRACE.get():
            extras.setdefault("traceparent", CURRENT_TRACE.get())
        message = compose(kinds.PUBLISH, channel, value, extras, codec, flags)
        if sender is not None:
            message.sender = sender.sender
        reached = self.publish_and_confirm(realm, message)
        return reached if isinstance(reached, Deferred) else succeed(reached)

    def publish_and_confirm(self, realm: str, message: Message) -> int | Deferred[int]:
        """Like ``publish(realm, message)``, but also wait until the persistent sessions that it reaches are stored."""
        reached = self._router.channels.publish_in_realm(realm, self._hub.check_size(message))
        stored = self._hub.stored_subscriptions
        if stored.counts and stored.matches(realm, message.name):
            reached = start_coroutine(self._wait_for_sessions(message, reached))
        # Testing for ``Deferred``, an abstract base class, would take ten times as long.
        return reached if isinstance(reached, int) else PortableDeferred(reached)

    async def _wait_for_sessions(self, message: Message, reached: int | Deferred[int]) -> int:
        count = await reached if isinstance(reached, Deferred) else reached
        error = find_encoding_error(message) or await self._hub.stored_subscriptions.wait_for_store()
        if error is not None:
            raise error
        return count

    def history(
        self,
        channel: str,
        after: int = 0,
        before: int = 0,
        since_time: int = 0,
        limit: int = 100,
        backwards: bool = False,
        realm: str = DEFAULT_REALM,
    ) -> Deferred[History]:
        """Read a channel's history."""
        reading = self._read_history(channel, after, before, since_time, limit, backwards, realm)
        return PortableDeferred(start_coroutine(reading))

    async def _read_history(
        self, channel: str, after: int, before: int, since_time: int, limit: int, backwards: bool, realm: str
    ) -> History:
        """Read up to ``limit`` publications from the store, one page at a time."""
        histories = self._router.histories
        policy = histories.policy_for(channel)
        if policy is None:
            raise errors.Unsupported(f"channel {channel} keeps no history; set `history` in its rule in `channels`")
        check_ms("since_time", since_time)
        _check_query(realm, after=after, before=before, since_time=since_time, limit=min(limit, OFFSET_MAX))

        store = histories.store_for(policy)
        limits = self._hub.config.history
        events: list[Event] = []
        while True:
            count = min(limit - len(events), limits.page_messages_max)
            query = HistoryQuery(realm, channel, after, before, since_time, count, limits.page_bytes_max, backwards)
            page: HistoryResult = await defer_outcome(partial(store.read, query))
            if page.error is not None:
                raise page.error

            now_ms = int(self._hub.unix_time() * 1000)
            events += [Event(event_of(publication, page.epoch, now_ms)) for publication in page.publications]
            next_offset = next_cursor(query, page)
            if not next_offset or len(events) >= limit:
                return History(tuple(events), page.epoch, page.first, page.last, next_offset, page.stale)

            if backwards:
                before = next_offset
            else:
                after = next_offset
            await deferLater(self._hub.clock, 0)  # let other work run between pages

    def operate(self, operation: str, request: Mapping[str, Any], realm: str = "") -> Deferred[Any]:
        """Execute an admin operation."""
        return PortableDeferred(start_coroutine(self._operate(operation, request, realm)))

    def bind(self, session: Session, user: str) -> None:
        """Bind a session to ``user``, replacing any earlier binding. An empty ``user`` unbinds it."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        previous_user = session.user
        try:
            self._sessions.bind(session, user)
        finally:
            # The user has also changed if joining its channels has failed afterwards.
            if session.user != previous_user:
                self._sessions.bind_notices.on_bound(session)

    def subscribe(self, session: Session, channel: str, role: str = "") -> None:
        """Subscribe a session to a channel or pattern."""
        if session.ended:
            raise errors.NoReceiver("the session has ended")
        check_pattern(channel)
        self._router.channels.join(session, channel, SubscribeOptions(role=role))
        self._router.channels.grants.set_by_server(session, channel)

    def unsubscribe(self, session: Session, channel: str) -> bool:
        """Unsubscribe a session. Return False if it was not subscribed."""
        return self._router.channels.leave(session, channel)

    def subscribe_user(self, realm: str, user: str, channel: str, role: str = "") -> None:
        """Subscribe all of a user's current and future sessions."""
        self._sessions.memberships.change_soon(realm, user, channel, role)

    def unsubscribe_user(self, realm: str, user: str, channel: str) -> bool:
        """Remove a user's subscription. Return False if there was none."""
        was_subscribed = self._sessions.memberships.leave(realm, user, channel)
        if was_subscribed:
            self._sessions.memberships.change_soon(realm, user, channel, None)
        return was_subscribed


def _counts_of(reply: Message) -> tuple[int, int]:
    return reply.get(kinds.ADDRESSED, 0), reply.get(kinds.REACHED, 0)


async def _log_if_failed(reply: Awaitable[Message], user: str, name: str) -> None:
    try:
        await reply
    except errors.NoReceiver:
        return  # The user is offline, and the push was not meant to be stored.
    except errors.RelayError as error:
        log.error("the push {name} to {user} has failed: {error}", name=name, user=user, error=str(error))


def _check_query(realm: object, **numbers: object) -> None:
    """Raise ``BadBody`` for a value that a store could not use, because an error in its thread stops the node."""
    if not isinstance(realm, str):
        raise errors.BadBody(f"realm: expected a string, not {realm!r}")
    for name, value in numbers.items():
        if not isinstance(value, int | float) or not -OFFSET_MAX <= value <= OFFSET_MAX:
            raise errors.BadBody(f"{name}: expected a whole number, not {value!r}")
