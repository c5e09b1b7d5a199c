"""Handles ``history`` requests, which read one page of a channel's publications.

1. The client sends ``history {after, before, since_time, limit, backwards, epoch, tags}``.
2. The node sends one reply with the ``more`` flag for each publication. The reply has the publication's body, codec and
   fields, as well as ``offset``, ``epoch`` and ``accepted_at``.
3. The node sends the final reply, ``{epoch, first, last, next}``.

If ``next`` is not 0, there is another page. To read that page, the client passes ``next`` as ``after``, or as
``before`` if it is reading backwards.

A page is limited by ``history.page_messages_max`` and ``page_bytes_max``. The node therefore never has to buffer more
than one page for a slow reader. Reading a history requires permission to subscribe to the channel.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.core.channel_access import authorize_read
from relay.core.channels.event_filters import has_tags
from relay.core.channels.histories import event_of
from relay.core.channels.recovery import FIRST_BYTES
from relay.core.timestamps import check_ms
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.wire import kinds
from relay.wire.handshake import HistoryEnd, HistoryOptions, read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.channels.histories import HistoryManager, HistoryPolicy
    from relay.core.channels.recovery import RecoveryLimiter
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session

STALE: Final = "this node cannot confirm that its copy of the history is up to date; try again, or use another node"


class HistoryRequestHandler:
    """Handles ``history`` requests for the router."""

    def __init__(self, hub: Hub, histories: HistoryManager, read_slots: RecoveryLimiter) -> None:
        self._hub = hub
        self._histories = histories
        self._read_slots = read_slots
        self._in_flight: dict[Session, int] = {}

    def history(self, session: Session, message: Message) -> None:
        """Validate a request and send the page that it asks for. This waits if too many reads are in progress."""
        options = read(message, HistoryOptions)
        name = message.name
        if not message.seq:
            raise errors.BadBody("a history request needs a seq")
        policy = self._histories.policy_for(name)
        authorize_read(session, "history", name)
        if policy is None:
            raise errors.Unsupported(f"channel {name} keeps no history; set `history` in its rule in `channels`")
        check_ms("since_time", options.since_time)
        store = self._histories.store_for(policy)

        limits = self._hub.config.history
        in_flight = self._in_flight.get(session, 0)
        if in_flight >= limits.reads_per_session_max:
            raise errors.RateExceeded(
                f"at most {limits.reads_per_session_max} history requests at once per session "
                "(history.reads_per_session_max)"
            )
        if options.tags is not None and len(options.tags) > limits.tags_max:
            raise errors.LimitExceeded(f"at most {limits.tags_max} tags are allowed (history.tags_max)")

        self._in_flight[session] = in_flight + 1
        is_search = bool(options.tags and options.limit)
        query = HistoryQuery(
            session.realm.name,
            name,
            after=options.after,
            before=options.before,
            since_ms=options.since_time,
            limit=limits.page_messages_max if is_search else min(options.limit, limits.page_messages_max),
            bytes_max=limits.page_bytes_max,
            backwards=options.backwards,
        )

        def begin() -> None:
            if session.ended:
                self._release_slot(session)
            else:
                store.read(query, done)

        def done(page: HistoryResult) -> None:
            self._release_slot(session)
            if page.error is not None:
                self._hub.send_error(session, message, page.error)
            elif page.stale and options.fresh:
                self._hub.send_error(session, message, errors.Unavailable(STALE))
            else:
                epoch = page.epoch or self._histories.initial_epoch(policy, page)
                self._send_page(
                    session, message.seq, policy, query, options, msgspec.structs.replace(page, epoch=epoch)
                )

        self._read_slots.acquire_for(session, begin, FIRST_BYTES)

    def _release_slot(self, session: Session) -> None:
        self._read_slots.release()
        remaining = self._in_flight[session] - 1
        if remaining:
            self._in_flight[session] = remaining
        else:
            del self._in_flight[session]

    def _send_page(
        self,
        session: Session,
        seq: int,
        policy: HistoryPolicy,
        query: HistoryQuery,
        options: HistoryOptions,
        page: HistoryResult,
    ) -> None:
        end = HistoryEnd(page.epoch, page.first, page.last, stale=page.stale)
        # Offsets from another epoch are meaningless, so in that case send only the history's bounds.
        valid_epochs = ("", page.epoch, self._histories.initial_epoch(policy, page))
        if options.epoch in valid_epochs:
            tags = tuple((options.tags or {}).items())
            now_ms = int(self._hub.unix_time() * 1000)
            cursor = next_cursor(query, page)
            replies = []
            for publication in page.publications:
                event = event_of(publication, page.epoch, now_ms)
                if tags and not has_tags(event, tags):
                    continue
                event.kind = kinds.REPLY
                event.seq = seq
                event.flags |= kinds.MORE
                replies.append(event)
                if len(replies) == options.limit and publication is not page.publications[-1]:
                    cursor = publication.offset
                    break
            self._hub.replay_page(session, replies)
            end = msgspec.structs.replace(end, next=cursor)
        session.send(write(kinds.REPLY, end, seq), ahead=True)


def next_cursor(query: HistoryQuery, page: HistoryResult) -> int:
    """Return the cursor for the next page, or 0 if this is the last one."""
    if not page.publications:
        return 0
    last = page.publications[-1].offset
    if query.backwards:
        return last if last > max(page.first, query.after + 1) else 0
    end = page.last if not query.before else min(page.last, query.before - 1)
    return last if last < end else 0
