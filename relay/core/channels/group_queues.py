"""Carries a shared subscription through a queue, once it has a member with a replicated session and QoS 1 or 2.

    publish ─▶ the group's queue ─▶ a feeder for each connected member ─▶ member ─▶ PUBACK ─▶ the queue's ack

Such a group is a row of the journal's filters, so every node knows it even while its members' nodes are down. Its
publisher is acknowledged only once the queue has the message. An absent member holds nothing that the queue lacks, so
the end of its session loses nothing. The queue is emptied when the row is deleted.

Events with QoS 0, and those for certain receivers, go straight to a member (``shared_subscriptions``).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import Deferred, fail, gatherResults

from relay.config.auth import EVERYTHING
from relay.core.authorization import pattern_reaches
from relay.core.channels.group_feeder import GroupFeeder
from relay.core.channels.histories import with_unknown_outcome
from relay.core.journal.entries import encode_entry
from relay.core.outbox_confirmation import Confirmation, derive_id, first_error
from relay.core.permissions import Permissions
from relay.core.queues.registry import GROUPS
from relay.core.sessions.internal_session import SEQ, InternalSession, helper_identity
from relay.errors import Conflict, RelayError
from relay.interfaces.records import QueuePut
from relay.wire import kinds, names
from relay.wire.audience import UNRESTRICTED
from relay.wire.handshake import read
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.journal.filters import JournalFilters
    from relay.core.queues.cluster.proxy import QueueProxy
    from relay.core.sessions.session import Session

READABLE_CHARACTERS: Final = 32
"""How much of a group's own name appears in that of its queue."""


class _Purged(msgspec.Struct):
    removed: int


def queue_of(group: str) -> str:
    """Return the stored name of a group's queue. It cannot contain the pattern, which may have wildcards."""
    name, _ = names.group_parts(group)
    return f"{GROUPS}{name[:READABLE_CHARACTERS]}.{derive_id(group)}"


class GroupQueues:
    """Enqueues the publications of the groups that have a queue, and feeds this process's members."""

    def __init__(self, hub: Hub, filters: JournalFilters, proxy: QueueProxy) -> None:
        self._hub = hub
        self._filters = filters
        self._proxy = proxy
        self._needed: dict[Session, set[str]] = {}
        """For each replicated session, the groups that it has joined with QoS 1 or 2."""
        self._feeders: dict[Session, dict[str, GroupFeeder]] = {}

    # --- publications -------------------------------------------------------------------------------------------------

    def matches(self, realm: str, channel: str) -> bool:
        """Return whether a group with a queue may match a channel."""
        patterns = self._filters.groups_by_realm.get(realm)
        return patterns is not None and bool(patterns.match(channel))

    def find(self, realm: str, event: Message) -> tuple[str, ...]:
        """Return the groups that get ``event`` through their queues."""
        patterns = self._filters.groups_by_realm.get(realm)
        if patterns is None or event.flags & kinds.UNRELIABLE or event.get(kinds.AUDIENCE) not in UNRESTRICTED:
            return ()
        groups = patterns.match(event.name)
        return tuple(group for group in groups if pattern_reaches(names.group_parts(group)[1], event.name))

    def enqueue(self, realm: str, groups: tuple[str, ...], event: Message, request: Message) -> Confirmation:
        """Store an event, which other subscribers already have, in the queue of each group."""
        key = request.get(kinds.IDEMPOTENCY_KEY, "")
        if key:
            key = derive_id(event.name, key, event.body)
        puts = [self._put(realm, group, event, request, key) for group in groups]
        return gatherResults(puts).addCallback(first_error)

    def enqueue_after(
        self, reached: int, realm: str, groups: tuple[str, ...], event: Message, request: Message
    ) -> Deferred[int]:
        """Finish a publication that has no publishing session. Fire with ``reached``, or fail with the error."""
        confirmation = self.enqueue(realm, groups, event, request)
        return confirmation.addCallback(lambda error: reached if error is None else fail(error))

    def _put(self, realm: str, group: str, event: Message, request: Message, key: str) -> Confirmation:
        result: Confirmation = Deferred()

        def stored(put: QueuePut) -> None:
            # The key covers the content, so a conflict is a repetition from another session of the sender.
            if put.error is None or isinstance(put.error, Conflict):
                result.callback(None)
            else:
                result.callback(with_unknown_outcome(put.error))

        ttl_ms = event.get(kinds.TTL_MS)
        fields: Fields | None = None if ttl_ms is None else {kinds.TTL_MS: ttl_ms}
        key_s = self._hub.config.history.idempotency_window_s if key else 0.0
        try:
            # The event is the job's body, because a queue drops some fields and acts on others.
            body = encode_entry(
                _without_audience(event),
                is_retained=event.get(kinds.KEPT, False),
                skips_publisher=bool(request.flags & kinds.NO_ECHO),
            )
            job = Message(kinds.PUSH, event.name, body, kinds.RAW, fields=fields)
            self._proxy.put(realm, queue_of(group), job, stored, key, key_s)
        except RelayError as error:
            result.callback(with_unknown_outcome(error))
        return result

    async def empty(self, realm: str, group: str) -> None:
        """Delete and report the messages of a group that has no stored member any more. Raises ``RelayError``."""
        session = InternalSession(self._hub, helper_identity(realm, Permissions(EVERYTHING)))
        purge = Message(kinds.QUEUE_KIND, queue_of(group), b'{"op":"purge"}', kinds.JSON, seq=SEQ)
        reply = session.request(self._proxy.handle, purge)
        purged = read(reply if isinstance(reply, Message) else await reply, _Purged)
        self._hub.losses.report("session_ended", realm, group, purged.removed)

    # --- members ------------------------------------------------------------------------------------------------------

    def set_needed(self, session: Session, groups: set[str]) -> None:
        """Give a queue to the groups that a replicated session has joined with QoS 1 or 2."""
        previous = self._needed.pop(session, set())
        for group in groups - previous:
            self._filters.acquire((session.realm.name, group))
        for group in previous - groups:
            self._filters.release((session.realm.name, group))
        if groups:
            self._needed[session] = groups

    def release(self, session: Session, group: str) -> None:
        """Note that a session has left a group."""
        if session in self._needed:
            self.set_needed(session, self._needed[session] - {group})

    def update_feeders(self, session: Session, groups: tuple[str, ...]) -> None:
        """Start and stop feeders, because a session's connection, its ``groups`` or their rows have changed."""
        peer = session.peer
        realm = session.realm.name
        wanted = [group for group in groups if peer is not None and self._filters.has_row((realm, group))]

        feeders = self._feeders.pop(session, {})
        for group, feeder in list(feeders.items()):
            if group not in wanted or feeder.member_peer is not peer:
                del feeders[group]
                feeder.stop()
        for group in wanted:
            if group not in feeders:
                feeders[group] = GroupFeeder(self._proxy, session, group, queue_of(group))

        if feeders:
            self._feeders[session] = feeders
        if peer is not None and peer.machine is not None:
            output: Any = peer.machine.line
            listener: Callable[[], None] | None = partial(_settle_soon, feeders) if feeders else None
            output.listen_for_changes(listener)


def _settle_soon(feeders: dict[str, GroupFeeder]) -> None:
    for feeder in feeders.values():
        feeder.settle_soon()


def _without_audience(event: Message) -> Message:
    """Remove an audience that includes everybody."""
    fields = {number: value for number, value in (event.fields or {}).items() if number != kinds.AUDIENCE}
    return msgspec.structs.replace(event, fields=fields or None)
