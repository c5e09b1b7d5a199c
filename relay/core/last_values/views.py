"""Answers the ``last_values`` requests from which clients build their views. The protocol reference describes them.

A request waits until its pattern has changed, or its feed has become current or ceased to be, or ``WAIT_S`` is over.
The client then asks again, so a view has at most one page on its way. The client's cursor names its position, because a
reply can be lost. Views are not stored or migrated with their session: the client opens them again.

A change of a denied channel neither ends the wait nor shows in a cursor.

A client may call its values current for ``WAIT_S + SLACK_S`` after the node has sent them. With ``FRESH_S``, that stays
below the promised ten seconds.

A value that is only for other receivers replaces the previous one, so a viewer gets it as a removal.
"""

from __future__ import annotations

import os
from itertools import islice
from typing import TYPE_CHECKING, Final, NamedTuple

from relay import errors
from relay.core.channel_access import SubscriptionGrant, is_denied, needs_deny_filter
from relay.core.channels.pattern_gaps import can_match
from relay.core.channels.recovery import FIRST_BYTES
from relay.core.last_values.feeds import NO_SPACE, Feed, LastValueFeeds
from relay.core.last_values.view_access import RevalidateToken, ViewAccess
from relay.core.permissions import intersect
from relay.core.sessions.pacing import has_capacity
from relay.core.sessions.session import buffered_bytes
from relay.util.bounded_table import BoundedTable
from relay.util.timer_wheel import TimerEntry
from relay.wire import kinds, names
from relay.wire.handshake import LastValuesEnd, LastValuesOptions, read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from relay.config import ChannelRule
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.last_values.base import BaseLastValues
    from relay.core.sessions.session import Session

WAIT_S: Final = 4.0
SLACK_S: Final = 2.0
"""The time that a request and its reply may take, before the client stops calling its values current."""
IDLE_S: Final = 30.0
"""How long a view is kept without a request."""
PEER_WAIT_S: Final = 0.1
CURSORS_MAX: Final = 4
"""The number of recently issued or used cursors that a view knows. Any other brings all values."""


def continues_view(message: Message) -> bool:
    """Return whether a frame continues or closes a view that is already open. No hook is asked about such a frame."""
    if message.kind != kinds.LAST_VALUES:
        return False
    try:
        options = read(message, LastValuesOptions)
    except errors.BadBody:
        return False  # The frame's handler reports this.
    return bool(options.view) and not options.open


def _owner_of(session: Session) -> str:
    return session.identity.owner or session.id


def _missing_rule_warning(rules: Iterable[ChannelRule], pattern: str) -> str:
    """Return the advice for an empty view of ``pattern``, or "" if a rule retains any of its channels."""
    remedy = f'add a rule to the node\'s configuration, as in channels: [{{pattern: "{pattern}", retained: true}}]'
    for rule in rules:
        is_retaining = rule.retained or (rule.history is not None and rule.history.retained)
        if is_retaining and can_match(pattern, [rule.pattern]):
            return ""
        if intersect(rule.pattern, pattern) == pattern:  # No later rule applies to any of these channels.
            remedy = "set retained: true in the first rule that matches them, in the node's configuration"
            break
    return (
        f"the view of {pattern} is empty, and no rule retains the publications of its channels; {remedy}, "
        "or publish with the flag retained"
    )


class Position(NamedTuple):
    """What a viewer has.

    Attributes:
        number: The latest change that it has received.
        start: The log's head when its complete list began. It needs no removal from before that.
        is_current: Whether it was told that its values are current.
        has_more: Whether it was told that further changes are waiting.
    """

    number: int
    start: int
    is_current: bool
    has_more: bool = False


class Request(NamedTuple):
    """A request that waits for its reply."""

    message: Message
    options: LastValuesOptions


class View(TimerEntry):
    """One view of a session. Its deadline is that of its waiting request, or else the end of its idle time."""

    __slots__ = (
        "_asked_s",
        "_cursor_count",
        "_feeds",
        "_hub",
        "_key",
        "_owner",
        "_position",
        "_positions",
        "_request",
        "_session",
        "_views",
        "access",
        "feed",
    )

    def __init__(self, views: LastValueViews, session: Session, feed: Feed, access: ViewAccess) -> None:
        super().__init__()
        self.feed = feed
        self.access = access
        self._views = views
        self._feeds = views.feeds
        self._hub = session.hub
        self._session = session
        self._owner = _owner_of(session)
        self._key = os.urandom(8).hex()
        self._request: Request | None = None
        self._position: Position | None = None
        self._positions: BoundedTable[str, Position] = BoundedTable(CURSORS_MAX)
        self._cursor_count = 0
        self._asked_s = 0.0

    def ask(self, message: Message, options: LastValuesOptions) -> None:
        """Answer a request now or later. An earlier one that still waits is cancelled."""
        self._fail(errors.Cancelled("a later request of this view has replaced this one"))
        self._request = Request(message, options)
        self._position = self._positions.get(options.cursor)
        if self._position is not None:
            self._positions.move_to_end(options.cursor)
        self._asked_s = self._hub.clock.seconds()
        self._hub.wheel.add(self, WAIT_S)
        self.answer_if_due()

    def end(self) -> None:
        """Release everything. Call this only through ``LastValueViews``."""
        self._fail(errors.NotFound("the view has been closed"))
        self.cancel()
        self._feeds.release(self.feed, self._owner)

    def expire(self) -> None:
        """Answer the waiting request, or close the view if there is none."""
        if self._request is None:
            self._views.remove(self._session, self)
        else:
            self.answer_if_due(is_overdue=True)

    def answer_if_due(self, is_overdue: bool = False) -> None:
        """Answer the waiting request, if there is one and it has no reason to wait any longer."""
        if self._request is None:
            return
        try:
            self._check_can_answer()
            self._skip_denied_changes()
            if not is_overdue and not self._has_news():
                self.feed.waiting[self.answer_if_due] = None
            elif has_capacity(self._session, FIRST_BYTES):
                self._send_page(self._request.message.seq)
                self._finish_request()
            else:
                self._hub.wheel.add(self, PEER_WAIT_S)
        except (errors.Denied, errors.LimitExceeded) as error:
            self._fail(error)
            self._views.remove(self._session, self)
        except errors.Expired as error:
            # The request that opens a view was admitted when it arrived, so its client must try again too.
            is_opening = self._request is not None and self._request.options.open
            self._fail(errors.Unavailable(str(error)) if is_opening else error)
        except errors.RelayError as error:
            self._fail(error)

    def _check_can_answer(self) -> None:
        if self._session.migration is not None:
            raise errors.Unavailable("the session is moving to another node")
        self.access.check()
        if self.feed.is_closed:
            raise errors.LimitExceeded(NO_SPACE)

    def _fail(self, error: errors.RelayError) -> None:
        if self._request is not None:
            message = self._request.message
            self._finish_request()
            if not self._session.ended:
                self._hub.send_error(self._session, message, error)

    def _finish_request(self) -> None:
        self._request = None
        self.feed.waiting.pop(self.answer_if_due, None)
        if self._views.is_open(self):  # Sending the reply may have ended the session.
            self._hub.wheel.add(self, IDLE_S)

    def _issue_cursor(self, position: Position) -> str:
        self._cursor_count += 1
        cursor = f"{self._key}.{self._cursor_count}"
        self._positions[cursor] = position
        return cursor

    def _skip_denied_changes(self) -> None:
        """Advance the viewer's position past the next changes, as far as they are those of denied channels."""
        position = self._valid_position()
        if position is None or not needs_deny_filter(self._session.identity.permissions, self.feed.pattern):
            return

        values = self.feed.log
        number = position.number
        for entry in islice(values.changes_after(number), self._hub.config.history.page_messages_max):
            if not is_denied(self._session, entry.name):
                break
            number = entry.number
        self._position = position._replace(number=number)

    def _valid_position(self) -> Position | None:
        """Return the viewer's position, or None if it needs all values."""
        position = self._position
        values = self.feed.log
        if position is None or not values.floor <= max(position.number, position.start) <= values.head:
            return None
        return position

    def _has_news(self) -> bool:
        assert self._request is not None
        position = self._valid_position()
        if position is None:
            return self._may_reset()
        if self._request.options.immediate or position.has_more:
            return True
        is_current = not self._feeds.stale_reason(self.feed)
        return position.number < self.feed.log.head or position.is_current != is_current

    def _may_reset(self) -> bool:
        """Return whether to send all values. Those of a node that is behind must not replace a better picture."""
        assert self._request is not None
        return self.feed.has_loaded and not (self._request.options.cursor and self._feeds.is_behind)

    def _send_page(self, seq: int) -> None:
        session = self._session
        values = self.feed.log
        stale_reason = self._feeds.stale_reason(self.feed)
        position = self._valid_position()
        if position is None and not self._may_reset():
            raise errors.Unavailable(stale_reason)

        number, start, *_ = position or Position(0, values.head, False)
        sent_before = session.sent
        number = self._send_changes(seq, number, start)

        has_more = number < values.head
        count = session.sent - sent_before
        is_empty = position is None and not count and not has_more
        waited_s = self._hub.clock.seconds() - self._asked_s
        end = LastValuesEnd(
            cursor=self._issue_cursor(Position(number, start, not stale_reason, has_more)),
            count=count,
            reset=position is None,
            more=has_more,
            current_ms=0 if stale_reason else int((waited_s + WAIT_S + SLACK_S) * 1000),
            reason=stale_reason,
            warning=_missing_rule_warning(self._hub.config.channels, self.feed.pattern) if is_empty else "",
        )
        session.send(write(kinds.REPLY, end, seq))

    def _send_changes(self, seq: int, number: int, start: int) -> int:
        """Send a page of the changes after ``number``, and return the number that the viewer has then reached."""
        session = self._session
        values = self.feed.log
        limits = self._hub.config.history
        has_denied = needs_deny_filter(session.identity.permissions, self.feed.pattern)
        now_ms = int(self._hub.unix_time() * 1000)

        page: list[Message] = []
        replacements = 0  # The values from this index on may replace one that the viewer has.
        size = 0
        for examined, entry in enumerate(values.changes_after(number)):
            if examined >= limits.page_messages_max or size >= limits.page_bytes_max:
                break
            number = entry.number
            # An exception for a subscription's token would not do: the value would stay when that subscription ends.
            if has_denied and is_denied(session, entry.name):
                continue

            event = self._views.table.event_of(entry, now_ms)
            audience = None if event is None else event.get(kinds.AUDIENCE)
            if event is not None and (audience is None or audience(session)):
                event.kind = kinds.REPLY
                event.seq = seq
                event.flags = kinds.RETAINED | kinds.MORE
                page.append(event)
                size += buffered_bytes(event)
            else:
                size += len(entry.name)
                if number > start:
                    page.append(_removal(entry.name, seq))
            if number <= start:
                replacements = len(page)
        else:
            number = values.head
        self._send_replies(page, replacements)
        return number

    def _send_replies(self, page: list[Message], replacements: int) -> None:
        session = self._session
        if session.try_send_replies(page):
            return
        for index, reply in enumerate(page):
            sent_before = session.sent
            self._hub.replay(session, reply)  # This skips a value that the session's encoding cannot carry.
            if session.sent == sent_before and reply.flags & kinds.RETAINED and index >= replacements:
                self._hub.replay(session, _removal(reply.name, reply.seq))


def _removal(channel: str, seq: int) -> Message:
    return Message(kinds.REPLY, channel, flags=kinds.MORE, seq=seq)


class LastValueViews:
    """The views of a process's sessions.

    Args:
        check_limits: Raises ``LimitExceeded`` unless a session may have another subscription to a name or pattern.
    """

    def __init__(self, hub: Hub, table: BaseLastValues, check_limits: Callable[[Session, str], None]) -> None:
        self.table = table
        self.feeds = LastValueFeeds(hub, table)
        self._hub = hub
        self._check_limits = check_limits
        self._by_session: dict[Session, dict[int, View]] = {}
        self._numbers: dict[View, int] = {}
        hub.on_identity_changed.append(self._recheck)

    def count(self, session: Session) -> int:
        """Return the number of a session's views."""
        return len(self._by_session.get(session, ()))

    def count_patterns(self, session: Session) -> int:
        """Return the number of a session's views of patterns."""
        views = self._by_session.get(session)
        return 0 if views is None else sum(names.is_pattern(view.feed.pattern) for view in views.values())

    def open(
        self,
        session: Session,
        message: Message,
        grant: SubscriptionGrant | None,
        revalidate: RevalidateToken | None = None,
    ) -> None:
        """Open a view, or renew its access, and answer the request. The hooks have agreed. Raises ``RelayError``."""
        _check_seq(message)
        options = read(message, LastValuesOptions)
        pattern = message.name
        names.check_pattern(pattern)
        names.refuse_own(pattern)
        access = ViewAccess(session, pattern, grant, revalidate)
        access.check()

        view = self._by_session.get(session, {}).get(options.view)
        if view is not None and (view.feed.pattern, view.access.rights) == (pattern, access.rights):
            view.access = access
        else:
            view = self._replace(session, options.view, view, pattern, access)
        view.ask(message, options)

    def _replace(self, session: Session, number: int, old: View | None, pattern: str, access: ViewAccess) -> View:
        if old is None or old.feed.pattern != pattern:
            if old is not None:
                self.remove(session, old)
            self._check_limits(session, pattern)
        view = View(self, session, self.feeds.acquire(session.realm.name, pattern, _owner_of(session)), access)
        if old is not None:
            self.remove(session, old)  # Only now, so that a feed which both use is not loaded again.
        self._by_session.setdefault(session, {})[number] = view
        self._numbers[view] = number
        return view

    def continue_or_close(self, session: Session, message: Message, options: LastValuesOptions) -> None:
        """Handle a request for which ``continues_view`` is true. Raises ``RelayError``."""
        view = self._by_session.get(session, {}).get(options.view)
        if options.close:
            if view is not None:
                self.remove(session, view)
            self._hub.send_reply(session, message.seq)
        elif view is None:
            raise errors.NotFound("the session has no such view; open it again")
        else:
            _check_seq(message)
            view.ask(message, options)

    def is_open(self, view: View) -> bool:
        """Return whether a view has not ended yet."""
        return view in self._numbers

    def remove(self, session: Session, view: View) -> None:
        """End a view, unless it has already ended."""
        number = self._numbers.pop(view, None)
        if number is None:
            return
        views = self._by_session[session]
        del views[number]
        if not views:
            del self._by_session[session]
        view.end()

    def remove_all(self, session: Session) -> None:
        """End the views of a session that ends, or leaves this process."""
        for view in list(self._by_session.get(session, {}).values()):
            self.remove(session, view)

    def _recheck(self, session: Session, before: Identity) -> None:
        for view in list(self._by_session.get(session, {}).values()):
            view.answer_if_due()


def _check_seq(message: Message) -> None:
    if not message.seq:
        raise errors.BadBody("a request for last values needs a seq")
