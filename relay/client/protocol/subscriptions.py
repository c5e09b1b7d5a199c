"""Keeps the server's view of a client's subscriptions and registrations in sync, across sessions.

A *listener* is a local object that receives the messages for a name or pattern. All listeners for the same name share
one *entry*, which corresponds to one subscription on the server. An entry has these fields:

    wanted     the listeners and their options, which are merged into the desired state
    requested  the options of the pending request, if any
    confirmed  the options that the server has confirmed in this session, or None

Whenever ``confirmed`` differs from ``wanted``, the entry sends a request. It has at most one request pending. In a new
session, ``confirmed`` is reset, so the entry subscribes again. That request is retried for as long as it fails with a
temporary error, or another provider has the procedure's name. The entry ends if the server rejects it in any other way.

A new subscription is *muted* while the events that arrive cannot be its own: until the server has answered an earlier
``unsubscribe`` of the same name, or, if it starts with a replay, until its own reply. Other subscriptions are not,
because in a cluster their first events can precede that reply. So can those of a channel without a history, which
therefore reach a subscription that is waiting for its replay, unless an earlier subscription accounts for them: they
may then be older than the new one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any, Final, Protocol

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Deliver, Effect, Ended, Notice, Reject, Renewed, Resolve, TokenExpired
from relay.client.protocol.requests import Request, Requests, outcome_of
from relay.client.protocol.throttle import Throttle
from relay.errors import (
    Conflict,
    ConnectionClosed,
    DeadlineExceeded,
    Denied,
    Expired,
    NotFound,
    RelayError,
    Unavailable,
)
from relay.util.cycles import copy_error, weak_callback
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import GROUP_PREFIX, PatternTable, matches
from relay.wire.pinned_errors import is_logout

AGAIN_S: Final = 0.25
"""The delay before a retry, when the node is temporarily unable to restore or update a subscription.

It is long enough for a cluster to elect a new leader.
"""
RESTORE_RETRY_S: Final = 1.0
"""The delay before a retry after any other temporary error, such as a rate limit."""
NAME_RETRY_S: Final = 0.5
"""The delay before a registration that waits for its name asks again."""


class _Change(msgspec.Struct, eq=False):
    """A new value for a member's info, whose result the application is waiting for."""

    previous: Any
    waiter: Any
    deadline: Deadline
    is_sent: bool = False


class _Interest[Options: (handshake.SubscribeOptions, handshake.RegisterOptions)](msgspec.Struct, eq=False):
    """One listener's interest in a name or pattern."""

    listener: Any
    options: Options
    pending: Deadline | None = None  # Set until the first confirmation or rejection.
    renews: bool = False  # Whether the listener can replace an expired token.
    waits_for_name: bool = False  # Whether a conflict only postpones it.
    updated: bool = False  # Whether it has new options that have not been sent yet.
    changes: list[_Change] = []
    throttle: Throttle | None = None


class _Entry[Options: (handshake.SubscribeOptions, handshake.RegisterOptions)](msgspec.Struct, eq=False):
    name: str
    wanted: dict[Any, _Interest[Options]] = {}
    confirmed: Options | None = None
    request: Request | None = None
    requested: Options | None = None
    awaiting_response: tuple[_Interest[Options], ...] = ()
    expired: bool = False  # Whether it is waiting for a listener's new token.
    is_restoring: bool = False  # Whether its token, which may allow publishing, has to be accepted again.
    is_muted: bool = True  # A muted entry is not in the table of patterns.
    precedes_seats: bool = False  # Whether the latest request was sent before the client had rejoined its rooms.
    has_reported_delay: bool = False  # Whether the application knows that restoring it is taking several attempts.
    name_retry: Deadline | None = None  # Set from a conflict until the next confirmation, if it waits for its name.


def rank(pattern: str) -> tuple[bool, int, bool]:
    """Return a sort key for how specific a pattern is (``docs/reference/protocol.md`` section 4, "Providers").

    Plain names rank highest, then patterns with more literal segments, and ``*`` ranks above ``**``.
    """
    segments = pattern.split(".")
    literal_count = sum(segment not in ("*", "**") for segment in segments)
    return literal_count == len(segments), literal_count, segments[-1] != "**"


def merge_subscriptions(options: list[handshake.SubscribeOptions]) -> handshake.SubscribeOptions:
    """Merge the options of several listeners into one subscription that serves them all.

    The result has presence if any listener wants it, and filters by tags only if all listeners ask for the same tags.
    It uses the highest rate if all agree on ``latest``, and the most recent role, info and token. The
    replay options are those of the first listener.
    """
    first = options[0]
    newest_first = options[::-1]
    rates = [listener.max_rate for listener in options]
    is_rate_limited = all(rates) and all(listener.latest == first.latest for listener in options)
    has_same_tags = all(listener.tags == first.tags for listener in options)
    return handshake.SubscribeOptions(
        presence=any(listener.presence for listener in options),
        role=next((listener.role for listener in newest_first if listener.role), ""),
        info=next((listener.info for listener in newest_first if listener.info is not None), None),
        since=first.since,
        last=first.last,
        since_time=first.since_time,
        retained=first.retained,
        tags=first.tags if has_same_tags else None,
        max_rate=max(rates) if is_rate_limited else 0,
        latest=is_rate_limited and first.latest,
        skip_own=all(listener.skip_own for listener in options),
        token=next((listener.token for listener in newest_first if listener.token), ""),
        updates=any(listener.updates for listener in options),
    )


def latest_registration(options: list[handshake.RegisterOptions]) -> handshake.RegisterOptions:
    """Return the options of the only listener, since registrations are not shared."""
    return options[-1]


class InterestObserver[Options: (handshake.SubscribeOptions, handshake.RegisterOptions)](Protocol):
    """Observes an ``InterestRegistry`` and can adjust the requests that it sends."""

    def asking(self, name: str, options: Options, first: bool) -> Options:
        """Return the options to send to the server, given the listeners' merged ``options``.

        ``first`` is true if the server has not yet confirmed ``name`` in this session.
        """

    def confirmed(self, name: str, sent: Options, reply: Message, now: float, is_restored: bool) -> None:
        """Called when the server has confirmed the options ``sent``. ``is_restored`` if that ends an interruption."""

    def released(self, name: str) -> None:
        """Called when the name or pattern has lost its last listener."""


class InterestRegistry[Options: (handshake.SubscribeOptions, handshake.RegisterOptions)]:
    """Holds either all subscriptions or all registrations of one client.

    The server's first response is reported to the listener itself, with a ``Resolve`` or ``Reject`` effect. After that,
    the listener gets at most one ``Ended`` effect.

    ``get_observer`` is a function that returns the ``InterestObserver``, or None. It is not called until the first
    listener joins.
    """

    def __init__(
        self,
        join_kind: int,
        leave_kind: int,
        merge: Callable[[list[Options]], Options],
        requests: Requests,
        deadlines: Deadlines,
        options: ClientOptions,
        effects: list[Effect],
        get_observer: Callable[[], InterestObserver[Options] | None],
    ) -> None:
        self._join_kind = join_kind
        self._leave_kind = leave_kind
        self._merge: Callable[[list[Options]], Options] = merge
        self._requests = requests
        self._deadlines = deadlines
        self._timeout_s = options.request_timeout_s
        self._effects = effects
        self._entries: dict[str, _Entry[Options]] = {}
        self._patterns: PatternTable[_Entry[Options]] = PatternTable()
        self._pending_leaves: Counter[str] = Counter()
        self._get_observer: Callable[[], InterestObserver[Options] | None] = get_observer
        self._seat_checks: list[Callable[[str | None], bool]] = []
        """Functions that return whether a seat has yet to be reclaimed: one on which a channel may depend, or any."""

    def __len__(self) -> int:
        return len(self._entries)

    def __contains__(self, name: str) -> bool:
        return name in self._entries

    def listeners(self, name: str) -> list[Any]:
        """Return the listeners whose patterns match ``name``, without duplicates.

        The name of a shared subscription (``$group.…``) is looked up exactly, and is not matched against patterns.
        """
        if name.startswith(GROUP_PREFIX):
            entry = self._entries.get(name)
            return [] if entry is None or entry.is_muted else list(entry.wanted)
        return [listener for entry in self._patterns.match(name) for listener in entry.wanted]

    def receivers(self, event: Message) -> list[_Entry[Options]]:
        """Return the entries that an event is for. Do not modify the list."""
        entries: list[_Entry[Any]] = self._patterns.match(event.name)
        named = self._entries.get(event.name)
        if named is None or not named.is_muted or self.is_leaving(event.name):
            return entries
        # The entry waits for a replay, which cannot bring an event that has no position.
        may_come_again = event.flags & kinds.RETAINED or event.get(kinds.OFFSET) is not None
        may_be_older = any(entry.confirmed is not None for entry in entries)
        return entries if may_come_again or may_be_older else [*entries, named]

    def is_within_rate(
        self, entry: _Entry[Any], interest: _Interest[Any], event: Message, is_shared: bool, now: float
    ) -> bool:
        """Return whether a listener with a ``max_rate`` gets a new event now. With ``latest``, it may get it later.

        ``is_shared`` is true if other entries match the event too, for which the server may have sent it.
        """
        options = interest.options
        on_server = (each.max_rate for each in (entry.confirmed, entry.requested) if each is not None)
        is_limited_by_server = not is_shared and all(rate == options.max_rate for rate in on_server)
        if is_limited_by_server and not (interest.throttle and interest.throttle.has_delayed_events):
            return True
        if interest.throttle is None:
            deliver = partial(weak_callback(self._deliver_delayed), entry.name, interest.listener)
            interest.throttle = Throttle(options.max_rate, options.latest, self._deadlines, deliver)
        return interest.throttle.accepts(event, now)

    def _deliver_delayed(self, name: str, listener: Any, event: Message) -> None:
        if self.options_of(name, listener) is not None:
            self._effects.append(Deliver((listener,), event))

    def is_leaving(self, name: str) -> bool:
        """Return whether the server has yet to confirm the removal of an entry whose pattern matches ``name``."""
        return any(matches(pattern, name) for pattern in self._pending_leaves)

    def chosen(self, name: str, wants: Callable[[Options], bool]) -> list[Any]:
        """Return the matching listeners whose options satisfy ``wants``."""
        interests = (interest for entry in self._patterns.match(name) for interest in entry.wanted.values())
        return [interest.listener for interest in interests if wants(interest.options)]

    def best(self, name: str) -> Any:
        """Return the listener of the most specific pattern that matches ``name``, or None."""
        entries = self._patterns.match(name)
        if not entries:
            return None
        most_specific = entries[0] if len(entries) == 1 else max(entries, key=lambda entry: rank(entry.name))
        return next(iter(most_specific.wanted))

    @property
    def pending(self) -> bool:
        """Whether any request is awaiting a response."""
        return any(entry.request is not None for entry in self._entries.values())

    def join(
        self, name: str, listener: Any, options: Options, now: float, renews: bool = False, waits_for_name: bool = False
    ) -> None:
        """Add ``listener`` for a name or pattern. Raises ``ConnectionClosed`` if the client is closed.

        If ``renews`` is true, the listener can replace its token, and gets ``TokenExpired`` when the token expires
        or its user has been logged out.
        If ``waits_for_name`` is true, the request is repeated for as long as it fails with ``Conflict``. That always
        applies to a registration once it has been confirmed.
        """
        if self._requests.closed is not None:
            raise copy_error(self._requests.closed)

        entry = self._entries.get(name)
        if entry is None:
            entry = self._entries[name] = _Entry(name)

        pending = self._deadlines.add(now + self._timeout_s, lambda now: self._expire(name, listener, now))
        entry.wanted[listener] = _Interest(listener, options, pending, renews, waits_for_name)
        entry.expired = False
        self._unmute_if_due(entry)
        self._sync(entry, now)

    def update(self, name: str, listener: Any, options: Options, now: float) -> None:
        """Replace a listener's options, such as its token.

        The listener gets a ``Renewed`` effect if the server accepts the options, and an ``Ended`` effect otherwise.
        """
        entry = self._entries.get(name)
        if entry is not None and listener in entry.wanted:
            # Move it to the end, because the most recent token is the one that is sent.
            interest = entry.wanted[listener] = entry.wanted.pop(listener)
            interest.options = options
            interest.updated = True
            entry.expired = False
            self._sync(entry, now)

    def leave(self, name: str, listener: Any, waiter: Any, now: float) -> None:
        """Remove ``listener``. ``waiter``, if given, is resolved once any necessary request to the server completes."""
        entry = self._entries.get(name)
        if entry is None or listener not in entry.wanted:
            if waiter is not None:
                self._effects.append(Resolve(waiter, None))
            return

        self._remove_listener(entry, listener)
        if not entry.wanted:
            self._release(entry, waiter, now)
            return
        if entry.expired:  # the remaining listeners must not wait for this one's token
            entry.expired = False
            self._sync(entry, now)
        elif self._requests.closed is None and self._has_outdated_info(entry):
            self._sync(entry, now)
        if waiter is not None:
            self._effects.append(Resolve(waiter, None))

    def _has_outdated_info(self, entry: _Entry[Options]) -> bool:
        """Return whether other members see an info that the listeners no longer want to show."""
        if entry.confirmed is None:
            return False
        merged = self._merge([interest.options for interest in entry.wanted.values()])
        return getattr(merged, "info", None) != getattr(entry.confirmed, "info", None)

    def over(self, name: str, error: RelayError, now: float = 0.0) -> None:
        """End a subscription or registration because the server has ended it.

        If a request for it is pending, the response to that request determines the outcome instead.
        """
        entry = self._entries.get(name)
        if entry is None:
            return
        entry.confirmed = None
        has_expired = isinstance(error, Expired)  # A revocation is final, because programs use it to remove users.
        if entry.expired and has_expired:
            return  # The response to a request has reported this already, and a new token is on its way.
        if isinstance(error, Conflict) and self._wait_for_name(entry, error, now):
            return
        if entry.request is None and not (has_expired and self._request_new_token(entry, error)):
            for interest in list(entry.wanted.values()):
                self._refuse(entry, interest, error)
            self._release(entry, None, 0.0)

    def renewed(self, now: float) -> None:
        """Restore all entries in a new session."""
        for entry in list(self._entries.values()):
            entry.confirmed = entry.request = None
            entry.awaiting_response = ()
            self._mark_restoring(entry)
            self._sync(entry, now)

    def _mark_restoring(self, entry: _Entry[Options]) -> None:
        established = (interest for interest in entry.wanted.values() if interest.pending is None)
        entry.is_restoring = any(getattr(interest.options, "token", "") for interest in established)
        if entry.is_restoring:
            self._requests.outbound.awaits_access = weak_callback(self._awaits_access)

    def add_seat_check(self, is_rejoining: Callable[[str | None], bool]) -> None:
        """Make subscriptions and publications wait for the seats in rooms, on which their permissions may depend."""
        self._seat_checks.append(is_rejoining)
        self._requests.outbound.awaits_access = weak_callback(self._awaits_access)

    def _awaits_access(self, channel: str) -> bool:
        """Return whether a subscription's token or a seat, which may allow publishing to a channel, is not back yet."""
        if any(entry.is_restoring for entry in self._patterns.match(channel)):
            return True
        return any(is_rejoining(channel) for is_rejoining in self._seat_checks)

    def release_all(self, now: float) -> None:
        """Ask the server to remove all entries, without waiting for it. The listeners remain until :meth:`close`."""
        for entry in self._entries.values():
            self._stop_waiting_for_name(entry)
            for interest in entry.wanted.values():
                interest.waits_for_name = False
            if entry.confirmed is not None:
                entry.confirmed = None
                self._send_release(entry.name, None, now)

    def close(self, error: RelayError | None) -> None:
        """End every listener because the client has closed."""
        for entry in self._entries.values():
            for interest in entry.wanted.values():
                self._cancel_changes(interest)
                if interest.pending is not None:
                    interest.pending.cancel()
                    text = "the client is closed" + (f": {error}" if error is not None else "")
                    refusal = ConnectionClosed(text, outcome=outcome_of(entry.request))
                    self._effects.append(Reject(interest.listener, refusal))
                else:
                    self._effects.append(Ended(interest.listener, error))
        self._entries = {}
        self._seat_checks = []
        self._patterns = PatternTable()

    # --- internals --------------------------------------------------------------------------------------------------

    def options_of(self, name: str, listener: Any) -> Options | None:
        """Return a listener's options, or None if it has ended."""
        entry = self._entries.get(name)
        if entry is None or listener not in entry.wanted:
            return None
        return entry.wanted[listener].options

    def set_info(self, name: str, listener: Any, info: Any, waiter: Any, now: float) -> None:
        """Replace a subscriber's info. If the server rejects it, the subscription continues with the previous one."""
        options = self.options_of(name, listener)
        if not isinstance(options, handshake.SubscribeOptions):
            raise NotFound(f"the subscription to {name} has ended")
        interest = self._entries[name].wanted[listener]

        def expire(now: float) -> None:
            interest.changes.remove(change)
            self._effects.append(Reject(waiter, DeadlineExceeded("no answer in time")))

        change: _Change = _Change(options.info, waiter, self._deadlines.add(now + self._timeout_s, expire))
        interest.changes.append(change)
        self.update(name, listener, msgspec.structs.replace(interest.options, info=info), now)

    def _finish_changes(self, interest: _Interest[Options], error: RelayError | None) -> bool:
        """Report the server's response to the changes that were sent, and return whether there were any."""
        answered = [change for change in interest.changes if change.is_sent]
        interest.changes = [change for change in interest.changes if not change.is_sent]
        for change in answered:
            change.deadline.cancel()
            self._effects.append(Resolve(change.waiter, None) if error is None else Reject(change.waiter, error))

        if answered and error is not None:
            if interest.changes:
                interest.changes[0].previous = answered[0].previous
            else:
                interest.options = msgspec.structs.replace(interest.options, info=answered[0].previous)
        return bool(answered)

    def _remove_listener(self, entry: _Entry[Options], listener: Any) -> None:
        interest = entry.wanted.pop(listener)
        if interest.pending is not None:
            interest.pending.cancel()
        self._cancel_changes(interest)

    def _cancel_changes(self, interest: _Interest[Options]) -> None:
        for change in interest.changes:
            change.deadline.cancel()
            self._effects.append(Reject(change.waiter, NotFound("the subscription has ended", outcome="unknown")))

    def is_confirmed(self, name: str) -> bool:
        """Return whether the server has accepted exactly this name or pattern in the current session."""
        entry = self._entries.get(name)
        return entry is not None and entry.confirmed is not None

    def awaits_token(self, name: str) -> bool:
        """Return whether a subscription is interrupted until a listener replaces its expired token."""
        entry = self._entries.get(name)
        return entry is not None and entry.expired

    def _request_new_token(self, entry: _Entry[Options], error: RelayError) -> bool:
        """Ask a listener to replace a token that has ended with ``error``. Return whether one was asked."""
        renewers = [interest for interest in entry.wanted.values() if interest.renews and interest.pending is None]
        if not renewers:
            return False
        entry.expired = True
        self._mark_restoring(entry)
        self._effects.append(TokenExpired(renewers[-1].listener, error))
        return True

    def _postpone(self, entry: _Entry[Options], refusal: RelayError, now: float) -> bool:
        """Arrange to repeat a request with a new token, or once its name is free. Return False if neither applies."""
        if isinstance(refusal, Expired) or is_logout(refusal):
            return self._request_new_token(entry, refusal)
        return isinstance(refusal, Conflict) and self._wait_for_name(entry, refusal, now)

    def _wait_for_name(self, entry: _Entry[Options], conflict: RelayError, now: float) -> bool:
        """Schedule another request for a name that a rival has. Return False if no listener wants to wait for it."""
        waiting = [interest for interest in entry.wanted.values() if interest.waits_for_name]
        if not waiting:
            return False
        for interest in waiting:
            if interest.pending is not None:  # The server has answered, so the request's timeout has done its job.
                interest.pending.cancel()
                interest.pending = self._deadlines.add(float("inf"), lambda now: None)

        if entry.name_retry is None:
            cause, _, _ = str(conflict).partition(";")  # The node's remedies are for clients that do not wait.
            self._effects.append(Notice(entry.name, Conflict(f"{cause}; waiting until the name is free")))
        self._stop_waiting_for_name(entry)
        entry.name_retry = self._schedule_sync(entry, now + NAME_RETRY_S)
        return True

    def _retry_restoring(self, entry: _Entry[Options], error: RelayError, now: float) -> None:
        if not entry.has_reported_delay:
            entry.has_reported_delay = True
            self._effects.append(Notice(entry.name, error))
        self._schedule_sync(entry, now + RESTORE_RETRY_S)

    def _schedule_sync(self, entry: _Entry[Options], due_at: float) -> Deadline:
        return self._deadlines.add(due_at, lambda now: None if self._requests.closed else self._sync(entry, now))

    def _stop_waiting_for_name(self, entry: _Entry[Options]) -> None:
        if entry.name_retry is not None:
            entry.name_retry.cancel()
            entry.name_retry = None

    def _unmute_if_due(self, entry: _Entry[Options]) -> None:
        if not entry.is_muted:
            return
        options = next(iter(entry.wanted.values())).options
        if entry.confirmed is None and isinstance(options, handshake.SubscribeOptions):
            wants_replay = options.since is not None or options.last or options.since_time
            if wants_replay or entry.name in self._pending_leaves:
                return
        entry.is_muted = False
        self._patterns.add(entry.name, entry)

    def _sync(self, entry: _Entry[Options], now: float) -> None:
        if entry.request is not None or not entry.wanted or entry.expired:
            return

        merged = self._merge([interest.options for interest in entry.wanted.values()])
        unconfirmed = tuple(interest for interest in entry.wanted.values() if interest.pending is not None)
        needs_member_list = unconfirmed and getattr(merged, "presence", False)
        has_changes = any(interest.changes for interest in entry.wanted.values())
        if merged == entry.confirmed and not needs_member_list and not has_changes:
            for interest in unconfirmed:
                self._confirm(interest, None)
            return
        self._send_request(entry, merged, now)

    def _is_rejoining_rooms(self) -> bool:
        return any(is_rejoining(None) for is_rejoining in self._seat_checks)

    def _sync_after_seats(self, entry: _Entry[Options], now: float) -> None:
        if self._requests.closed is not None:
            return
        if self._is_rejoining_rooms():
            self._deadlines.add(now + AGAIN_S, lambda now: self._sync_after_seats(entry, now))
        else:
            self._sync(entry, now)

    def _send_request(self, entry: _Entry[Options], merged: Options, now: float) -> None:
        entry.requested = merged
        entry.precedes_seats = entry.confirmed is None and self._is_rejoining_rooms()
        entry.awaiting_response = tuple(
            interest
            for interest in entry.wanted.values()
            if entry.confirmed is None or interest.pending is not None or interest.updated or interest.changes
        )
        for interest in entry.awaiting_response:
            interest.updated = False
            for change in interest.changes:
                change.is_sent = True

        observer = self._get_observer()
        sent = merged if observer is None else observer.asking(entry.name, merged, first=entry.confirmed is None)
        message = handshake.write(self._join_kind, sent, name=entry.name)
        entry.request = self._requests.ask(
            message,
            None,
            now,
            timeout_s=float("inf"),
            fate="drop",
            forced=True,
            answer=lambda result, now: self._handle_response(entry, sent, result, now),
        )
        if not self._requests.outbound.is_connected:
            self._mark_restoring(entry)  # The old token may expire before the connection is back.

    def _handle_response(self, entry: _Entry[Options], sent: Options, result: Message | RelayError, now: float) -> None:
        interests = [
            interest for interest in entry.awaiting_response if entry.wanted.get(interest.listener) is interest
        ]
        may_retry = entry.name_retry is not None or any(interest.pending is None for interest in interests)
        entry.awaiting_response = ()
        entry.request = None

        if isinstance(result, Message):
            is_restored = entry.confirmed is None and any(interest.pending is None for interest in interests)
            entry.confirmed = entry.requested
            entry.is_restoring = False
            entry.has_reported_delay = False
            self._stop_waiting_for_name(entry)
            self._unmute_if_due(entry)
            observer = self._get_observer()
            if observer is not None:
                observer.confirmed(entry.name, sent, result, now, is_restored)
            for interest in interests:
                if interest.pending is not None:
                    self._confirm(interest, result)
                else:
                    self._effects.append(Renewed(interest.listener, result))
                self._finish_changes(interest, None)
        elif isinstance(result, Unavailable) and result.temporary and may_retry:
            self._schedule_sync(entry, now + AGAIN_S)
            return
        elif isinstance(result, Denied) and entry.precedes_seats:
            self._sync_after_seats(entry, now)
            return
        elif self._postpone(entry, result, now):
            return
        elif result.temporary and may_retry and entry.confirmed is None:
            self._retry_restoring(entry, result, now)
            return
        else:
            entry.is_restoring = False
            for interest in interests:
                if not self._finish_changes(interest, result):
                    self._refuse(entry, interest, result)
            if not interests and all(interest.pending is None for interest in entry.wanted.values()):
                entry.confirmed = entry.requested  # Removing an unneeded option failed; do not retry.

        if entry.wanted:
            self._sync(entry, now)
        elif self._entries.get(entry.name) is entry:
            self._release(entry, None, now)

    def _confirm(self, interest: _Interest[Options], reply: Message | None) -> None:
        assert interest.pending is not None
        interest.pending.cancel()
        interest.pending = None
        # From now on, a conflict is the result of an outage, and not a mistake of the application.
        interest.waits_for_name = self._join_kind == kinds.REGISTER
        self._effects.append(Resolve(interest.listener, reply))

    def _refuse(self, entry: _Entry[Options], interest: _Interest[Options], error: RelayError) -> None:
        is_unconfirmed = interest.pending is not None
        self._remove_listener(entry, interest.listener)
        self._effects.append(Reject(interest.listener, error) if is_unconfirmed else Ended(interest.listener, error))

    def _release(self, entry: _Entry[Options], waiter: Any, now: float) -> None:
        """Remove an entry that has lost its last listener, and notify the server if necessary."""
        del self._entries[entry.name]
        if not entry.is_muted:
            self._patterns.remove(entry.name, entry)
        observer = self._get_observer()
        if observer is not None:
            observer.released(entry.name)

        server_knows = entry.confirmed is not None
        if entry.request is not None:
            was_sent = not self._requests.forget(entry.request)
            server_knows = server_knows or was_sent
            entry.request = None
        if server_knows:
            self._send_release(entry.name, waiter, now)
        elif waiter is not None:
            self._effects.append(Resolve(waiter, None))

    def _send_release(self, name: str, waiter: Any, now: float) -> None:
        def on_done() -> None:
            self._pending_leaves[name] -= 1
            if not self._pending_leaves[name]:
                del self._pending_leaves[name]
            if name in self._entries:
                self._unmute_if_due(self._entries[name])

        self._pending_leaves[name] += 1
        self._requests.leave(Message(self._leave_kind, name), waiter, now, on_done)

    def _expire(self, name: str, listener: Any, now: float) -> None:
        entry = self._entries[name]
        interest = entry.wanted[listener]
        interest.pending = None
        self._remove_listener(entry, listener)
        error = DeadlineExceeded("no answer in time", outcome=outcome_of(entry.request))
        self._effects.append(Reject(listener, error))
        if not entry.wanted:
            self._release(entry, None, now)


def subscriptions(
    requests: Requests,
    deadlines: Deadlines,
    options: ClientOptions,
    effects: list[Effect],
    get_observer: Callable[[], InterestObserver[handshake.SubscribeOptions]],
) -> InterestRegistry[handshake.SubscribeOptions]:
    """Create the registry for subscriptions."""
    return InterestRegistry(
        kinds.SUBSCRIBE, kinds.UNSUBSCRIBE, merge_subscriptions, requests, deadlines, options, effects, get_observer
    )


def registrations(
    requests: Requests, deadlines: Deadlines, options: ClientOptions, effects: list[Effect]
) -> InterestRegistry[handshake.RegisterOptions]:
    """Create the registry for procedure registrations."""
    return InterestRegistry(
        kinds.REGISTER, kinds.UNREGISTER, latest_registration, requests, deadlines, options, effects, lambda: None
    )
