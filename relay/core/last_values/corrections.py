"""Sends a last value or its removal to the subscribers that have missed the live event.

A correction looks like the last value of a new subscription, and goes only to those who asked for that. A removal has
an empty body. A stored session that reads the journal gets the publication itself from there.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from relay.core.authorization import pattern_reaches
from relay.core.channel_access import is_excluded
from relay.core.channels.event_filters import has_tags, is_from, subscribers_of
from relay.core.last_values.base import ChannelKey, LastValueEntry, content_of
from relay.wire import kinds
from relay.wire.message import Fields, Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.table import LastValueTable
    from relay.core.realm import Subscription
    from relay.core.sessions.session import Session
    from relay.util.scheduler import Job

LIVE_WAIT_MS: Final = 3000
"""How long a correction waits for the live event, which the store's report often overtakes without any fault."""
CHECK_S: Final = 0.5
EXPIRY_SKEW_MS: Final = 2000
"""How much earlier than this process another one may find a value expired, and delete it."""


def may_receive(event: Message, session: Session) -> bool:
    """Return whether ``session`` may receive the event, which can be restricted to certain receivers."""
    if is_excluded(session, event.name):
        return False
    audience = event.get(kinds.AUDIENCE)
    return audience is None or audience(session)


def is_wanted(event: Message, session: Session, subscription: Subscription) -> bool:
    """Return whether a last value passes the permissions and the filters of a subscription."""
    options = subscription.options
    if not may_receive(event, session) or (options.tags and not has_tags(event, tuple(options.tags.items()))):
        return False
    return not (options.skip_own and is_from(event, session))


def takes_corrections(session: Session, subscription: Subscription) -> bool:
    """Return whether a subscription has asked for last values, and does not get what it has missed from the journal."""
    cursor = None if session.persistent is None else session.persistent.cursor
    return subscription.options.retained and (cursor is None or subscription.channel.name not in cursor.names)


def has_subscribers(hub: Hub, realm_name: str, name: str) -> bool:
    """Return whether any local session subscribes to a channel, by name or by pattern."""
    realm = hub.realms.get(realm_name)
    return realm is not None and bool(subscribers_of(realm, name))


def build_removal(name: str, previous: Message | None = None) -> Message:
    """Build the event for a removed value. Only those who could receive the ``previous`` value may learn of it."""
    old_fields = {} if previous is None else previous.fields or {}
    fields: Fields = {number: old_fields[number] for number in (kinds.AUDIENCE, kinds.TAGS) if number in old_fields}
    return Message(kinds.EVENT, name, flags=kinds.RETAINED, fields=fields)


def send_correction(hub: Hub, realm_name: str, event: Message, changed_ms: int) -> None:
    """Send a value or removal to the subscriptions that began by ``changed_ms``. Later ones have started with it."""
    realm = hub.realms.get(realm_name)
    if realm is None:
        return
    # A store that tracks positions supplies the value itself, but only to those who subscribe by name.
    history = hub.channel_rule(event.name).history
    is_recovered = history is not None and hub.stores.history(history.kind).tracks_positions
    named = None if is_recovered else realm.channels.get(event.name)
    for channel in (named, *realm.patterns.match(event.name)):
        if channel is None or not pattern_reaches(channel.name, event.name):
            continue
        receivers = [
            session
            for session, subscription in channel.members.items()
            if subscription.since <= changed_ms
            and takes_corrections(session, subscription)
            and is_wanted(event, session, subscription)
        ]
        fields = {**(event.fields or {}), kinds.ASKED_BY: channel.name}
        hub.deliver(msgspec.structs.replace(event, fields=fields), receivers, None)


class _Correction(NamedTuple):
    """``removal`` is the event to send if the value has been removed."""

    due_ms: int
    changed_ms: int
    removal: Message | None


class TableCorrections:
    """Corrects the subscribers when a table adopts a value from a log or a copy, unless its live event follows.

    Attributes:
        pending: The corrections that wait for a live event, oldest first. The table removes one when that arrives.
    """

    def __init__(self, hub: Hub, table: LastValueTable) -> None:
        self._hub = hub
        self._table = table
        self.pending: dict[ChannelKey, _Correction] = {}
        self._is_scheduled = False

    def note(self, key: ChannelKey, previous: LastValueEntry | None, is_removal: bool) -> None:
        """Note that the table has just replaced a channel's value. ``previous`` is a copy of its entry from before."""
        if not has_subscribers(self._hub, *key):
            return
        now_ms = int(self._hub.unix_time() * 1000)
        current = self._table.get(*key)
        old_event = None if previous is None else previous.event
        if content_of(old_event) == content_of(None if current is None else current.event):
            return
        if is_removal and previous is not None and 0 < previous.expires_ms <= now_ms + EXPIRY_SKEW_MS:
            return  # The subscribers know the time to live.

        due_ms = self.pending[key].due_ms if key in self.pending else now_ms + LIVE_WAIT_MS
        _, name = key
        self.pending[key] = _Correction(due_ms, now_ms, build_removal(name, old_event) if is_removal else None)
        self._schedule()

    def _schedule(self) -> None:
        if self.pending and not self._is_scheduled:
            self._is_scheduled = True
            self._hub.wheel.call_later(CHECK_S, lambda: self._hub.scheduler.run(self._send_due()))

    def _send_due(self) -> Job:
        try:
            for key in list(self.pending):
                now_ms = int(self._hub.unix_time() * 1000)
                correction = self.pending.get(key)
                if correction is None or correction.due_ms > now_ms:
                    continue

                del self.pending[key]
                entry = self._table.get(*key)
                event = correction.removal if entry is None else self._table.event_of(entry, now_ms)
                if event is not None:
                    realm, _ = key
                    send_correction(self._hub, realm, event, correction.changed_ms)
                yield
        finally:
            self._is_scheduled = False
            self._schedule()
