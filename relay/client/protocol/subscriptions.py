"""Keeps the server's view of a client's subscriptions and registrations in sync, across sessions.

A *listener* is a local object that receives the messages for a name or pattern. All listeners for the same name share
one *entry*, which corresponds to one subscription on the server. An entry has these fields:

    wanted   the listeners and their options, which are merged into the desired state
    asked    the options of the pending request, if any
    known    the options that the server has confirmed in this session, or None

Whenever ``known`` differs from ``wanted``, the entry sends a request to the server. It has at most one request pending.
In a new session, ``known`` is reset, so the entry subscribes again. That request is retried for as long as the node is
temporarily unavailable. The subscription ends only if the server rejects the request.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Generic, Protocol, TypeVar

import msgspec

from relay.client.options import ClientOptions
from relay.client.protocol.deadlines import Deadline, Deadlines
from relay.client.protocol.effects import Effect, Ended, Reject, Renewed, Resolve, TokenExpired
from relay.client.protocol.requests import Request, Requests
from relay.errors import ConnectionClosed, DeadlineExceeded, Expired, NotFound, RelayError, Unavailable
from relay.wire import handshake, kinds
from relay.wire.message import Message
from relay.wire.names import GROUP_PREFIX, PatternTable

Options = TypeVar("Options", handshake.SubscribeOptions, handshake.RegisterOptions)
AGAIN_S: Final = 0.25
"""The delay before a retry, when the node is temporarily unable to restore or update a subscription.

It is long enough for a cluster to elect a new leader.
"""


class _ListenerRequest(msgspec.Struct, Generic[Options], eq=False):
    listener: Any
    options: Options
    pending: Deadline | None = None  # Set until the first confirmation or rejection.
    renews: bool = False  # Whether the listener can replace an expired token.
    updated: bool = False  # Whether it has new options that have not been sent yet.


class _Entry(msgspec.Struct, Generic[Options], eq=False):
    name: str
    wanted: dict[Any, _ListenerRequest[Options]] = {}
    known: Options | None = None
    request: Request | None = None
    asked: Options | None = None
    covers: tuple[_ListenerRequest[Options], ...] = ()
    expired: bool = False  # Whether it is waiting for a listener's new token.


def rank(pattern: str) -> tuple[bool, int, bool]:
    """Return a sort key for how specific a pattern is (``docs/reference/protocol.md`` section 4, "Providers").

    Plain names rank highest, then patterns with more literal segments, and ``*`` ranks above ``**``.
    """
    segments = pattern.split(".")
    literal = sum(segment not in ("*", "**") for segment in segments)
    return literal == len(segments), literal, segments[-1] != "**"


def merge_subscriptions(options: list[handshake.SubscribeOptions]) -> handshake.SubscribeOptions:
    """Merge the options of several listeners into one subscription that serves them all.

    The result has presence if any listener wants it, and filters by tags only if all listeners ask for the same tags.
    It uses the highest rate, the most recent role, info and token, and the first listener's replay options.
    """
    first = options[0]
    rates = [each.max_rate for each in options]
    return handshake.SubscribeOptions(
        any(each.presence for each in options),
        next((each.role for each in reversed(options) if each.role), ""),
        next((each.info for each in reversed(options) if each.info is not None), None),
        first.since,
        first.last,
        first.since_time,
        first.retained,
        first.tags if all(each.tags == first.tags for each in options) else None,
        max(rates) if all(rates) else 0,
        all(rates) and all(each.latest for each in options),
        all(each.skip_own for each in options),
        next((each.token for each in reversed(options) if each.token), ""),
    )


def latest_registration(options: list[handshake.RegisterOptions]) -> handshake.RegisterOptions:
    """Return the options of the only listener, since registrations are not shared."""
    return options[-1]


class InterestObserver(Protocol[Options]):
    """Observes an ``InterestRegistry`` and can adjust the requests that it sends."""

    def asking(self, name: str, options: Options, first: bool) -> Options:
        """Return the options to send to the server, given the listeners' merged ``options``.

        ``first`` is true if the server has not yet confirmed ``name`` in this session.
        """

    def confirmed(self, name: str, sent: Options, reply: Message, now: float) -> None:
        """Called when the server has confirmed the options ``sent``."""

    def released(self, name: str) -> None:
        """Called when the name or pattern has lost its last listener."""


class InterestRegistry(Generic[Options]):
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
        self._table: PatternTable[_Entry[Options]] = PatternTable()
        self._get_observer: Callable[[], InterestObserver[Options] | None] = get_observer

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
            return [] if entry is None else list(entry.wanted)
        return [listener for entry in self._table.match(name) for listener in entry.wanted]

    def matching(self, name: str) -> list[_Entry[Options]]:
        """Return the entries whose patterns match ``name``. Do not modify the list."""
        return self._table.match(name)

    def chosen(self, name: str, wants: Callable[[Options], bool]) -> list[Any]:
        """Return the matching listeners whose options satisfy ``wants``."""
        found = (each for entry in self._table.match(name) for each in entry.wanted.values())
        return [each.listener for each in found if wants(each.options)]

    def best(self, name: str) -> Any:
        """Return the listener of the most specific pattern that matches ``name``, or None."""
        found = self._table.match(name)
        if len(found) == 1:
            return next(iter(found[0].wanted))
        return next(iter(max(found, key=lambda entry: rank(entry.name)).wanted)) if found else None

    @property
    def pending(self) -> bool:
        """Whether any request is awaiting a response."""
        return any(entry.request is not None for entry in self._entries.values())

    def join(self, name: str, listener: Any, options: Options, now: float, renews: bool = False) -> None:
        """Add ``listener`` for a name or pattern. Raises ``ConnectionClosed`` if the client is closed.

        If ``renews`` is true, the listener can replace its token, and gets ``TokenExpired`` when the token expires.
        """
        if self._requests.closed is not None:
            raise self._requests.closed
        entry = self._entries.get(name)
        if entry is None:
            entry = self._entries[name] = _Entry(name)
            self._table.add(name, entry)
        pending = self._deadlines.add(now + self._timeout_s, lambda now: self._expire(name, listener, now))
        entry.wanted[listener] = _ListenerRequest(listener, options, pending, renews)
        entry.expired = False
        self._sync(entry, now)

    def update(self, name: str, listener: Any, options: Options, now: float) -> None:
        """Replace a listener's options, such as its token.

        The listener gets a ``Renewed`` effect if the server accepts the options, and an ``Ended`` effect otherwise.
        """
        entry = self._entries.get(name)
        if entry is not None and listener in entry.wanted:
            # Move it to the end, because the most recent token is the one that is sent.
            listener_request = entry.wanted[listener] = entry.wanted.pop(listener)
            listener_request.options, listener_request.updated, entry.expired = options, True, False
            self._sync(entry, now)

    def leave(self, name: str, listener: Any, waiter: Any, now: float) -> None:
        """Remove ``listener``. ``waiter``, if given, is resolved once any necessary request to the server completes."""
        entry = self._entries.get(name)
        if entry is None or listener not in entry.wanted:
            if waiter is not None:
                self._effects.append(Resolve(waiter, None))
            return
        _remove(entry, listener)
        if not entry.wanted:
            self._release(entry, waiter, now)
            return
        if entry.expired:  # the remaining listeners must not wait for this one's token
            entry.expired = False
            self._sync(entry, now)
        if waiter is not None:
            self._effects.append(Resolve(waiter, None))

    def over(self, name: str, error: RelayError) -> None:
        """End a subscription or registration because the server has ended it.

        If a request for it is pending, the response to that request determines the outcome instead.
        """
        entry = self._entries.get(name)
        if entry is None:
            return
        entry.known = None
        if entry.request is None and not self._await_token(entry, error):
            for listener_request in list(entry.wanted.values()):
                self._refuse(entry, listener_request, error)
            self._release(entry, None, 0.0)

    def renewed(self, now: float) -> None:
        """Restore all entries in a new session."""
        for entry in list(self._entries.values()):
            entry.known = entry.request = None
            entry.covers = ()
            self._sync(entry, now)

    def release_all(self, now: float) -> None:
        """Ask the server to remove all entries, without waiting for it. The listeners remain until :meth:`close`."""
        for entry in self._entries.values():
            if entry.known is not None:
                entry.known = None
                self._send_release(entry.name, None, now)

    def close(self, error: RelayError | None) -> None:
        """End every listener because the client has closed."""
        for entry in self._entries.values():
            for listener_request in entry.wanted.values():
                if listener_request.pending is not None:
                    listener_request.pending.cancel()
                    refusal = ConnectionClosed("the client is closed" + (f": {error}" if error is not None else ""))
                    self._effects.append(Reject(listener_request.listener, refusal))
                else:
                    self._effects.append(Ended(listener_request.listener, error))
        self._entries = {}
        self._table = PatternTable()

    # --- internals --------------------------------------------------------------------------------------------------

    def _await_token(self, entry: _Entry[Options], error: RelayError) -> bool:
        """Ask a listener for a new token if ``error`` reports an expired one. Return whether a listener was asked."""
        renewers = [each for each in entry.wanted.values() if each.renews and each.pending is None]
        if not renewers or not isinstance(error, Expired):
            return False
        entry.expired = True
        self._effects.append(TokenExpired(renewers[-1].listener, error))
        return True

    def _sync(self, entry: _Entry[Options], now: float) -> None:
        if entry.request is not None or not entry.wanted or entry.expired:
            return
        merged = self._merge([each.options for each in entry.wanted.values()])
        new = tuple(each for each in entry.wanted.values() if each.pending is not None)
        if merged == entry.known and not (new and getattr(merged, "presence", False)):
            for each in new:
                self._confirm(each, None)
            return
        entry.asked = merged
        entry.covers = tuple(
            each for each in entry.wanted.values() if entry.known is None or each.pending is not None or each.updated
        )
        for each in entry.covers:
            each.updated = False
        observer = self._get_observer()
        sent = merged if observer is None else observer.asking(entry.name, merged, entry.known is None)
        message = handshake.write(self._join_kind, sent, name=entry.name)
        entry.request = self._requests.ask(
            message,
            None,
            now,
            timeout_s=float("inf"),
            fate="drop",
            forced=True,
            answer=lambda result, now: self._answered(entry, sent, result, now),
        )

    def _answered(self, entry: _Entry[Options], sent: Options, result: Message | RelayError, now: float) -> None:
        covers, entry.covers = entry.covers, ()
        entry.request = None
        current = [each for each in covers if entry.wanted.get(each.listener) is each]
        if isinstance(result, Message):
            entry.known = entry.asked
            observer = self._get_observer()
            if observer is not None:
                observer.confirmed(entry.name, sent, result, now)
            for each in current:
                if each.pending is not None:
                    self._confirm(each, result)
                else:
                    self._effects.append(Renewed(each.listener, result))
        elif isinstance(result, Unavailable) and result.temporary and any(each.pending is None for each in current):
            self._deadlines.add(now + AGAIN_S, lambda now: None if self._requests.closed else self._sync(entry, now))
            return
        elif self._await_token(entry, result):
            return
        else:
            for each in current:
                self._refuse(entry, each, result)
            if not current:
                entry.known = entry.asked  # Removing an unneeded option failed; do not retry.
        if entry.wanted:
            self._sync(entry, now)
        elif self._entries.get(entry.name) is entry:
            self._release(entry, None, now)

    def _confirm(self, listener_request: _ListenerRequest[Options], reply: Message | None) -> None:
        assert listener_request.pending is not None
        listener_request.pending.cancel()
        listener_request.pending = None
        self._effects.append(Resolve(listener_request.listener, reply))

    def _refuse(self, entry: _Entry[Options], listener_request: _ListenerRequest[Options], error: RelayError) -> None:
        first = listener_request.pending is not None
        _remove(entry, listener_request.listener)
        self._effects.append(
            Reject(listener_request.listener, error) if first else Ended(listener_request.listener, error)
        )

    def _release(self, entry: _Entry[Options], waiter: Any, now: float) -> None:
        """Remove an entry that has lost its last listener, and notify the server if necessary."""
        del self._entries[entry.name]
        self._table.remove(entry.name, entry)
        observer = self._get_observer()
        if observer is not None:
            observer.released(entry.name)
        server_knows = entry.known is not None
        if entry.request is not None:
            server_knows = not self._requests.forget(entry.request) or server_knows
            entry.request = None
        if server_knows:
            self._send_release(entry.name, waiter, now)
        elif waiter is not None:
            self._effects.append(Resolve(waiter, None))

    def _send_release(self, name: str, waiter: Any, now: float) -> None:
        def answered(result: Message | RelayError, now: float) -> None:
            if waiter is None:
                return
            if isinstance(result, RelayError) and not isinstance(result, NotFound):
                self._effects.append(Reject(waiter, result))
            else:
                self._effects.append(Resolve(waiter, None))

        message = Message(self._leave_kind, name)
        self._requests.ask(message, waiter, now, fate="done", answer=answered, forced=True)

    def _expire(self, name: str, listener: Any, now: float) -> None:
        entry = self._entries[name]
        listener_request = entry.wanted[listener]
        sent = entry.request is not None and entry.request.outgoing.sent
        listener_request.pending = None
        _remove(entry, listener)
        error = DeadlineExceeded("no answer in time", outcome="unknown" if sent else "not_done")
        self._effects.append(Reject(listener, error))
        if not entry.wanted:
            self._release(entry, None, now)


def _remove(entry: _Entry[Options], listener: Any) -> None:
    listener_request = entry.wanted.pop(listener)
    if listener_request.pending is not None:
        listener_request.pending.cancel()


def subscriptions(
    requests: Requests,
    deadlines: Deadlines,
    options: ClientOptions,
    effects: list[Effect],
    get_observer: Callable[[], InterestObserver[handshake.SubscribeOptions]],
) -> InterestRegistry[handshake.SubscribeOptions]:
    """Create the registry for subscriptions."""
    join, leave = kinds.SUBSCRIBE, kinds.UNSUBSCRIBE
    return InterestRegistry(join, leave, merge_subscriptions, requests, deadlines, options, effects, get_observer)


def registrations(
    requests: Requests, deadlines: Deadlines, options: ClientOptions, effects: list[Effect]
) -> InterestRegistry[handshake.RegisterOptions]:
    """Create the registry for procedure registrations."""
    join, leave = kinds.REGISTER, kinds.UNREGISTER
    return InterestRegistry(join, leave, latest_registration, requests, deadlines, options, effects, lambda: None)
