"""Publishes on behalf of back ends: the HTTP and gRPC APIs, Centrifugo's API, the outbox and the broker sources.

A publication takes the same path as a client's, through ``Channels.publish``, with the same checks and guarantees.
No coroutine is involved, and a Deferred only if the reply has to wait. All publications of one reactor iteration reach
their store as one batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol

from twisted.internet.defer import Deferred

from relay.core.channels.event_filters import subscribers_of
from relay.core.channels.histories import DELIVERIES_PER_BATCH
from relay.core.identity import Identity
from relay.core.rpc.pending_calls import error_of
from relay.core.sessions.internal_session import METHOD, InternalSession
from relay.wire import kinds
from relay.wire._publish_fields import FOLLOWS, FROM_BROKER
from relay.wire.message import Fields, Message
from relay.wire.text import SEQ_MAX

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.channels.histories import HistoryManager
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import Reachability
    from relay.core.permissions import Permissions
    from relay.interfaces import IHistory

IDLE_SESSIONS_MAX: Final = 256
"""The number of sessions that are kept for reuse. Creating one costs a fifth as much as a publication."""

Receipt = Fields | Deferred[Fields]
"""The fields of a publication's reply, such as ``REACHED`` and ``OFFSET``, or a Deferred for them.

Test for ``dict``, which is ten times cheaper than testing for ``Deferred``, an abstract base class.
"""


class Backend(Protocol):
    """Whoever publishes. ``relay.admin.dispatcher.Caller`` describes the attributes."""

    @property
    def realm(self) -> str: ...

    @property
    def name_permissions(self) -> Permissions: ...

    @property
    def needs_all_nodes(self) -> bool: ...


class BackendPublisher:
    """Publishes for all back ends of a node."""

    def __init__(self, hub: Hub, channels: Channels, histories: HistoryManager) -> None:
        self._hub = hub
        self._publish = channels.publish
        self._histories = histories
        self._idle_sessions: list[_PublishingSession] = []

    def publish(self, backend: Backend, message: Message) -> Receipt:
        """Publish ``message``, whose ``seq`` is overwritten. A ``RelayError`` is raised, or fails the Deferred."""
        reachability = self._hub.reachability
        if reachability is None or self._is_sent_by_store(message):
            return self._submit(backend, message)

        mark = reachability.require_all() if backend.needs_all_nodes else None
        add_missed_nodes = partial(_add_missed_nodes, reachability, reachability.count_unreachable(), mark, message)
        receipt = self._submit(backend, message)
        return add_missed_nodes(receipt) if isinstance(receipt, dict) else receipt.addCallback(add_missed_nodes)

    def publish_in_order(self, backend: Backend, messages: Iterable[Message]) -> Iterator[Receipt]:
        """Publish the first of ``messages``, and as many more as cannot overtake one that has to be retried.

        That is the case while replies are immediate, and while the messages go to one store that supports ``FOLLOWS``.
        The caller must exhaust the iterator at once, and wait for its receipts before it publishes the rest.

        Raises:
            RelayError: If a message is rejected immediately. No later one is published.
        """
        waiting_store = None
        deliveries = 0
        for message in messages:
            if waiting_store is not None:
                if self._ordered_store_for(message) is not waiting_store:
                    return
                message.fields = {**(message.fields or {}), FOLLOWS: True}

            receipt = self.publish(backend, message)
            yield receipt
            if isinstance(receipt, dict):
                deliveries += receipt[kinds.REACHED]
            else:
                waiting_store = waiting_store or self._ordered_store_for(message)
                if waiting_store is None:
                    return
                realm = self._hub.realms.get(backend.realm or "default")
                deliveries += 0 if realm is None else len(subscribers_of(realm, message.name))
            # Publications that follow each other are never divided, so they must be few enough to deliver at once.
            if deliveries >= DELIVERIES_PER_BATCH:
                return

    def _is_sent_by_store(self, message: Message) -> bool:
        """Return whether a history will deliver the publication to every node."""
        return message.get(kinds.AUDIENCE) is None and self._histories.is_shared(message.name)

    def _ordered_store_for(self, message: Message) -> IHistory | None:
        """Return the store that alone decides whether the publication succeeds, if it supports ``FOLLOWS``."""
        policy = self._histories.policy_for(message.name)
        if policy is None or message.get(kinds.AUDIENCE) is not None:
            return None
        store = self._histories.store_for(policy)
        if self._hub.remote_nodes is not None and not policy.is_shared:
            return None
        return store if policy.keeps_order() else None

    def _submit(self, backend: Backend, message: Message) -> Receipt:
        hub = self._hub
        hub.check_size(message)
        realm = backend.realm or "default"
        permissions = backend.name_permissions
        session = self._idle_sessions.pop() if self._idle_sessions else None
        if session is None or session.identity.realm != realm:
            session = _PublishingSession(hub, Identity("", realm, permissions, METHOD), self._idle_sessions)
        elif session.identity.permissions is not permissions:
            session.act_for(Identity("", realm, permissions, METHOD))
        elif not session.realm.sessions:
            session.act_for(None)

        # Each request has its own number, so that a second reply to an earlier one cannot be mistaken for its reply.
        session.seq = message.seq = session.seq % SEQ_MAX + 1
        session.reply = None
        if hub.on_accepted is not None and (hub.is_observed is None or hub.is_observed(message)):
            hub.on_accepted(session, message, self._publish)
        else:
            self._publish(session, message)

        reply: Message | None = session.reply
        if reply is None:
            session.receipt = Deferred()
            return session.receipt
        self._idle_sessions.append(session)
        if reply.kind == kinds.ERROR:
            raise error_of(reply)
        return reply.fields or {}


class _PublishingSession(InternalSession):
    """Makes one request at a time. If the reply comes later, it then adds itself to ``idle_sessions``.

    Attributes:
        seq: The number of the current request.
        reply: Its reply, if that was immediate.
        receipt: The Deferred that waits for its reply, otherwise.
    """

    __slots__ = ("_idle_sessions", "receipt", "reply", "seq")

    def __init__(self, hub: Hub, identity: Identity, idle_sessions: list[_PublishingSession]) -> None:
        super().__init__(hub, identity)
        self._idle_sessions = idle_sessions
        self.seq = 0
        self.reply: Message | None = None
        self.receipt: Deferred[Fields] | None = None

    def send(self, message: Message, ahead: bool = False) -> None:
        """Capture the reply to the current request and ignore all other messages."""
        if message.seq != self.seq or message.kind not in (kinds.REPLY, kinds.ERROR):
            return
        for observer in self.hub.on_sent:
            observer(self, message)

        receipt = self.receipt
        if receipt is None:
            self.reply = message
            return
        self.receipt = None
        if len(self._idle_sessions) < IDLE_SESSIONS_MAX:
            self._idle_sessions.append(self)
        if message.kind == kinds.ERROR:
            receipt.errback(error_of(message))
        else:
            receipt.callback(message.fields or {})


def _add_missed_nodes(
    reachability: Reachability, unreachable_before: int, mark: int | None, message: Message, reply: Fields
) -> Receipt:
    """Count the unreachable nodes as ``UNSURE``. The reply covers only those to which the message was sent.

    If there is a ``mark``, wait until all nodes are known to have the message, or else fail.
    """
    unsure = max(reply.get(kinds.UNSURE, 0), unreachable_before, reachability.count_unreachable())
    if unsure:
        reply = {**reply, kinds.UNSURE: unsure}
    if mark is None or not (unsure or message.get(FROM_BROKER)):
        return reply
    return Deferred.fromCoroutine(reachability.confirm(mark)).addCallback(lambda _: reply)
