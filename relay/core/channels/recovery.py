"""Recovery: replays missed events to a new subscription and then switches to live events, without duplicates.

    queued ──(a read slot is free)──▶ first read ─┬─ gap: reply recovered: false ──▶ live
                                                  └─ reply recovered: true
                                                         │
           ┌─────────────────────────────────────────────▼
           │ send a page ──(the peer consumed it)──▶ read the next
           └──────────┬──────────────────────────────────┘
                      ▼ caught up
           send the live events buffered since the last read, skipping duplicates ──▶ live

The session is subscribed from the start, and ``event_filters.select_receivers`` passes its live events to the recovery.
The recovery buffers these events, but empties the buffer whenever it starts another read. Nothing is lost, because the
buffered events are also in the history and will be read from there. However many events the client missed, the recovery
therefore needs memory only for one page and for the events that arrive during one read.

The first read determines the reply's ``recovered`` flag, which promises the client all the events that it missed. A
later read may still fail to return them, because the history was trimmed or the store failed. In that case, the session
is closed with a reason that allows reconnecting. The client then retries from its current position and gets an accurate
answer.

The server also starts a recovery itself, to fill a gap in a live subscription (see ``continuity``). Such a recovery
sends no reply, retries failed reads, and continues with the new epoch if the history was lost. It is not started for a
session that uses the session journal, and no recovery sends a session what that session reads from there.

If the first missed message has outlived its own TTL, recovery is sure to succeed only while an older one is still
stored, because a store need not distinguish an expired message from a trimmed one.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from relay import errors
from relay.core.channels.continuity import continue_from, follows, offset_in_new_epoch
from relay.core.channels.event_filters import has_tags, is_from, update_selective
from relay.core.channels.histories import event_of, is_own
from relay.core.channels.replay_cache import MEMBERS_MIN, Block, ReplayCache, split_into_blocks
from relay.core.journal.cursor import gets_from_journal
from relay.core.sessions.pacing import has_capacity
from relay.core.sessions.send_buffer import LIMIT_EXEMPT
from relay.core.sessions.session import buffered_bytes
from relay.interfaces.records import HistoryQuery, HistoryResult
from relay.util.backoff import backoff_s
from relay.wire import kinds
from relay.wire.handshake import Subscribed, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from collections.abc import Callable

    from relay.core.channels.histories import HistoryManager, HistoryPolicy
    from relay.core.hub import Hub
    from relay.core.realm import Position, Subscription
    from relay.core.sessions.session import Session
    from relay.interfaces import IHistory

PEER_WAIT_S_MIN: Final = 0.002
"""The initial poll interval while waiting for a peer to consume a page. It doubles each time."""
PEER_WAIT_S_MAX: Final = 0.128
"""The longest poll interval while waiting for a peer to consume a page."""
FIRST_BYTES: Final = 65_536
"""The first page is sent without waiting if no more than this many bytes are queued for the client."""
RETRY_S: Final = 0.5
"""The delay before a failed read is repeated while a gap is being filled."""


class RecoveryLimiter:
    """Limits concurrent history reads to ``history.recoveries_max`` and queues the rest in order.

    Each read in progress occupies one *read slot*. A reader asks for a slot only after its client has consumed the
    previous page. Each client therefore has little replayed data buffered at any time, and that data can safely be
    exempt from the slow-consumer limit.
    """

    def __init__(self, hub: Hub) -> None:
        self._hub = hub
        self.replay_cache = ReplayCache()
        self._active = 0
        self._queue: deque[Callable[[], None]] = deque()

    def acquire(self, begin: Callable[[], None]) -> None:
        """Call ``begin`` as soon as a read slot is free. The reader must then call ``release`` exactly once."""
        if self._active < self._hub.config.history.recoveries_max:
            self._active += 1
            begin()
        else:
            self._queue.append(begin)

    def is_peer_ready(self, session: Session, free: int = 0) -> bool:
        """Return whether the peer is ready for another page.

        It is ready if the data queued for it is no larger than one page or ``free`` bytes, whichever is more.
        """
        return has_capacity(session, free)

    def acquire_for(self, session: Session, begin: Callable[[], None], free: int = 0, polls: int = 0) -> None:
        """Like ``acquire``, but first wait until the session's peer has consumed its backlog."""
        if session.ended or self.is_peer_ready(session, free):
            self.acquire(begin)
        else:
            later = partial(self.acquire_for, session, begin, free, polls + 1)
            self._hub.clock.callLater(backoff_s(PEER_WAIT_S_MIN, PEER_WAIT_S_MAX, polls), later)

    def release(self) -> None:
        """Release a read slot."""
        if self._queue:
            self._hub.clock.callLater(0, self._queue.popleft())
        else:
            self._active -= 1


class Recovery:
    """Handles one subscribe request on a channel with history, until the subscription is live.

    Args:
        part: Removes the subscription if the request fails.
        answer: Returns additional fields for the reply, and is called when the reply is sent.
        renewed: Whether the session was already receiving the channel's events, and must not miss any of them now.
    """

    __slots__ = (
        "_cancelled",
        "_epoch",
        "_extra_reply_fields",
        "_first_live_offset",
        "_histories",
        "_hub",
        "_last_event_ms",
        "_live_events",
        "_offset",
        "_policy",
        "_read_slots",
        "_renewed",
        "_replied",
        "_seq",
        "_session",
        "_store",
        "_subscription",
        "_unsubscribe",
        "_wants_last_value",
        "filling",
        "live_bytes",
    )

    def __init__(
        self,
        histories: HistoryManager,
        read_slots: RecoveryLimiter,
        part: Callable[[Session, str], object],
        policy: HistoryPolicy,
        session: Session,
        subscription: Subscription,
        seq: int,
        answer: Callable[[], dict[str, object]],
        renewed: bool = False,
    ) -> None:
        self._renewed = renewed
        self._first_live_offset = 0  # the offset of the first live event that was intercepted
        self._hub: Hub = session.hub
        self._histories = histories
        self._read_slots = read_slots
        self._unsubscribe = part
        self._policy = policy
        self._store: IHistory = histories.store_for(policy)
        self._session = session
        self._subscription = subscription
        self._seq = seq
        self._extra_reply_fields = answer
        self._offset = 0
        self._epoch = ""
        self._last_event_ms = 0  # when the last replayed event was published
        # None while not buffering (before a read, or after an overflow). The events are then read from the history.
        self._live_events: list[tuple[int, Message]] | None = None
        self.live_bytes = 0
        """The size of the buffered live events."""
        self._replied = False
        self._cancelled = False
        self._wants_last_value = subscription.options.retained
        self.filling = False

    @property
    def position(self) -> Position | None:
        """The position of the last event sent to the client, or None if the subscribe reply has not been sent."""
        return (self._epoch, self._offset) if self._replied else None

    def fill(self, position: Position) -> None:
        """Send a live subscription the publications after ``position``, and then return it to live delivery."""
        self._epoch, self._offset = position
        self.filling = self._replied = True
        subscription = self._subscription
        if subscription.selector is not None:
            subscription.selector.flush()
        subscription.recovery = self
        subscription.seen_offset = 0
        update_selective(self._session, subscription)
        self._read_later(0)

    def _read_later(self, delay_s: float) -> None:
        self._hub.clock.callLater(delay_s, self._read_slots.acquire_for, self._session, self._read_next_page)

    def start(self, after: Callable[[Callable[[], None]], object]) -> None:
        """Start intercepting live events.

        Args:
            after: Lets the caller delay the first read of the history. It is called as ``after(proceed)``, and must
                call ``proceed()`` when the read may start. The read then waits for a free read slot.
        """
        self._subscription.recovery = self
        update_selective(self._session, self._subscription)
        after(self._check_links_and_read)

    def _check_links_and_read(self) -> None:
        def read() -> None:
            self._read_slots.acquire_for(self._session, self._read_first_page, FIRST_BYTES)

        options = self._subscription.options
        has_position = options.since is not None or options.since_time
        gaps = self._hub.history_gaps
        if has_position and gaps is not None and not self._policy.store_tracks_positions:
            gaps.check_links(read)
        else:
            read()

    def offer(self, event: Message, offset: int) -> None:
        """Buffer a live event, or stop buffering if that exceeds the limits."""
        if not self._first_live_offset:
            self._first_live_offset = offset
        if self._live_events is not None:
            size = buffered_bytes(event)
            self.live_bytes += size
            self._session.waiting_bytes += size
            limits = self._hub.config.history
            if self.live_bytes > limits.live_bytes_max or self._session.waiting_bytes > limits.session_live_bytes_max:
                self._reset_live_buffer(None)
            else:
                self._live_events.append((offset, event))

    def skip_last_value(self) -> None:
        """Send no last value, because the session has received a newer one from the session journal."""
        self._wants_last_value = False

    def _reset_live_buffer(self, live: list[tuple[int, Message]] | None) -> None:
        """Discard the buffered live events, and use ``live`` as the new buffer. Pass None to stop buffering."""
        self._session.waiting_bytes -= self.live_bytes
        self.live_bytes = 0
        self._live_events = live

    def cancel(self, reason: errors.RelayError | None = None) -> None:
        """Stop recovering, because the subscription ended or was restarted with other options.

        If the node has ended it, an unanswered request fails with the ``reason``, so that the client can react to it.
        """
        self._cancelled = True
        self._reset_live_buffer(None)
        if not self._replied:
            self._replied = True
            error = errors.Cancelled("the subscription ended or was replaced before its history was read")
            error.outcome = "not_done"
            self._hub.send_error(self._session, Message(kinds.SUBSCRIBE, self._name, seq=self._seq), reason or error)

    @property
    def _name(self) -> str:
        return self._subscription.channel.name

    @property
    def _must_continue(self) -> bool:
        """Whether to go on after a failure, which would otherwise cost a persistent session its buffered messages."""
        return self.filling or (self._replied and self._session.persistent is not None)

    @property
    def _has_redis_epoch(self) -> bool:
        """Whether the epoch ends with the ID of a Redis primary, and so can change although the history survives."""
        return "." in self._epoch

    # --- reading --------------------------------------------------------------------------------------------------

    def _build_query(self, after: int = 0, since_ms: int = 0, limit: int | None = None) -> HistoryQuery:
        limits = self._hub.config.history
        if limit is None:
            limit = limits.page_messages_max
        realm = self._session.realm.name
        return HistoryQuery(realm, self._name, after, since_ms=since_ms, limit=limit, bytes_max=limits.page_bytes_max)

    def _read(self, query: HistoryQuery, then: Callable[[HistoryResult], None]) -> None:
        if self._cancelled or self._session.ended:
            self._read_slots.release()
            return
        self._reset_live_buffer([])

        def done(page: HistoryResult) -> None:
            if self._cancelled or self._session.ended:
                self._read_slots.release()
            elif page.error is not None and self._must_continue:
                self._reset_live_buffer(None)
                self._read_slots.release()
                self._read_later(RETRY_S)
            elif page.error is not None:
                self._fail(page.error)
            else:
                then(page)

        self._store.read(query, done)

    def _read_first_page(self) -> None:
        options = self._subscription.options
        if options.since is not None:
            after = options.since.offset
            if after and self._histories.complete_since_ms(self._policy):
                after -= 1  # ``_may_have_gap`` needs the time of the client's last publication.
            self._read(self._build_query(after), self._start_after_offset)
        elif options.since_time:
            self._read(self._build_query(since_ms=options.since_time), self._start_at_time)
        else:
            self._read(self._build_query(limit=0), self._start_at_end)

    def _start_after_offset(self, page: HistoryResult) -> None:
        since = self._subscription.options.since
        assert since is not None
        beginning = self._histories.initial_epoch(self._policy, page)
        # A client that subscribed before the first publication may not know the real epoch (as in Centrifuge's SDKs).
        same_epoch = since.epoch in (page.epoch, beginning)
        if since.offset == 0 and not since.epoch:  # the beginning of the current history, whatever its epoch
            same_epoch = True
        missed = page.last - since.offset
        is_complete = page.epoch == "" or page.first <= since.offset + 1
        missed_max = self._hub.config.history.recovery_messages_max
        # An empty history has no epoch, so a client with a non-zero offset refers to a history that was lost.
        if same_epoch and page.epoch == "":
            same_epoch = since.offset == 0

        if same_epoch and is_complete and 0 <= missed <= missed_max and not self._may_have_gap(page):
            self._reply(page, since.offset, recovered=True)
        else:
            self._reply(page, page.last, recovered=False)

    def _may_have_gap(self, page: HistoryResult) -> bool:
        """Return whether this node may have missed a publication of another node after the client's position."""
        complete_since_ms = self._histories.complete_since_ms(self._policy)
        if not complete_since_ms:
            return False

        since = self._subscription.options.since
        assert since is not None
        if not since.offset:
            return since.epoch != self._histories.initial_epoch(self._policy, page)
        if not page.publications:
            return True
        last_received = page.publications[0]
        return last_received.offset != since.offset or last_received.at_ms <= complete_since_ms

    def _start_at_time(self, page: HistoryResult) -> None:
        publications = page.publications
        first = publications[0].offset if publications else page.last + 1
        # Publications in the requested period may have been trimmed. That is ruled out only if nothing was ever
        # trimmed, or if the history still has an older publication.
        is_complete = page.first <= 1 or first > page.first
        if self._subscription.options.since_time <= self._histories.complete_since_ms(self._policy):
            is_complete = False
        if is_complete and page.last + 1 - first <= self._hub.config.history.recovery_messages_max:
            self._reply(page, first - 1, recovered=True)
        else:
            self._reply(page, page.last, recovered=False)

    def _start_at_end(self, page: HistoryResult) -> None:
        options = self._subscription.options
        if options.last:
            count = min(options.last, self._hub.config.history.recovery_messages_max)
            self._reply(page, max(page.last - count, page.first - 1, 0), recovered=True)
        elif self._renewed and self._first_live_offset:
            self._reply(page, min(page.last, self._first_live_offset - 1), recovered=None)
        else:
            self._reply(page, page.last, recovered=None)

    # --- answering and sending ------------------------------------------------------------------------------------

    def _reply(self, page: HistoryResult, offset: int, *, recovered: bool | None) -> None:
        """Send the reply, the last value and any publications from the first read."""
        self._offset = offset
        self._epoch = page.epoch
        self._replied = True
        self._hub.metrics.recovered[{True: "yes", False: "no", None: "none"}[recovered]] += 1

        if self._seq:
            epoch = page.epoch or self._histories.initial_epoch(self._policy, page)
            result = Subscribed(recovered, offset, epoch, self._find_patterns_since() if recovered else 0)
            has_presence = self._subscription.options.presence  # a presence list can be large, and was paced
            reply = write(kinds.REPLY, self._extra_reply_fields() | msgspec.to_builtins(result), self._seq)
            self._session.send(reply, ahead=has_presence)

        retained = page.retained
        if self._wants_last_value and retained is not None and retained.offset <= offset:
            event = event_of(retained, page.epoch, int(self._hub.unix_time() * 1000))
            if event.body and self._passes_filters(event):  # an empty body deletes the last value
                event.flags |= kinds.RETAINED
                assert event.fields is not None
                event.fields[kinds.ASKED_BY] = self._name
                self._hub.replay(self._session, event)

        if page.publications or offset >= page.last:
            self._send_page(page)
        else:
            self._read_next_page()

    def _find_patterns_since(self) -> int:
        """Return when the session first subscribed to a pattern that matches the channel, or 0 if it has none.

        The replay also carries the live events of those patterns, so the client needs this to tell the two apart.
        """
        session = self._session
        if not session.subscribed_patterns:
            return 0
        patterns = session.realm.patterns.match(self._name)
        return min((pattern.members[session].since for pattern in patterns if session in pattern.members), default=0)

    def _read_next_page(self) -> None:
        """Read the next page. If the peer has a backlog, release the read slot until it has caught up."""
        if self._cancelled or self._read_slots.is_peer_ready(self._session):
            self._read(self._build_query(self._offset), self._send_page)
        else:
            # Stop buffering, so that a stalled peer holds no memory. The events are read from the history later.
            self._reset_live_buffer(None)
            self._read_slots.release()
            self._read_slots.acquire_for(self._session, self._read_next_page)

    def _change_epoch(self, newer: HistoryResult) -> None:
        """Continue in a new epoch. ``newer`` has the first publication after the position's time, if there is one."""
        self._offset = offset_in_new_epoch((self._epoch, self._offset), newer)
        self._epoch = newer.epoch if self._offset else ""
        self._hub.clock.callLater(0, self._read_next_page)

    def _send_page(self, page: HistoryResult) -> None:
        if page.epoch != self._epoch and (self._epoch or self._offset):
            if self._must_continue and self._has_redis_epoch and self._last_event_ms:
                self._read(self._build_query(since_ms=self._last_event_ms + 1, limit=1), self._change_epoch)
            elif self._must_continue:  # the client learns of the loss from the epoch of the next event
                self._epoch = ""
                self._offset = 0
                self._hub.clock.callLater(0, self._read_next_page)
            else:
                self._fail(errors.Unavailable("the history was lost while it was read"))
            return

        if self._offset < page.last and page.first > self._offset + 1:
            error = errors.Unavailable("the history was trimmed while it was read")
            stored = self._session.persistent
            if stored is None:
                self._fail(error)
                return
            # A failure would close the session, which would lose its buffered messages. Skip the trimmed events.
            if not stored.uses_journal:
                self._session.report_loss(error, self._name)

        self._epoch = page.epoch
        missed = [publication for publication in page.publications if publication.offset > self._offset]
        for block in split_into_blocks(missed):
            self._send_block(block)

        if missed:
            self._offset = missed[-1].offset
            self._last_event_ms = missed[-1].at_ms
        elif not page.publications:
            self._offset = page.last  # An empty page means that the remaining publications have expired.
        if self._offset >= page.last:
            self._go_live()
        else:
            self._hub.clock.callLater(0, self._read_next_page)

    def _send_block(self, block: Block) -> None:
        session = self._session
        now_ms = int(self._hub.unix_time() * 1000)
        if self._can_share_events():
            batch = self._read_slots.replay_cache.batch_for(self._epoch, block, now_ms)
            if batch is not None:
                batch.send(session, LIMIT_EXEMPT)
                return

        for publication in block:
            event = event_of(publication, self._epoch, now_ms)
            if not is_own(event, session) and self._passes_filters(event) and not gets_from_journal(session, event):
                self._hub.replay(session, event)

    def _passes_filters(self, event: Message) -> bool:
        """Return whether the subscription's ``skip_own`` and ``tags`` let ``event`` through."""
        options = self._subscription.options
        if options.skip_own and is_from(event, self._session):
            return False
        return not options.tags or has_tags(event, options.tags.items())

    def _can_share_events(self) -> bool:
        """Return whether the channel is large, and nothing has to look at each event for this session."""
        session = self._session
        subscription = self._subscription
        if len(subscription.channel.members) < MEMBERS_MIN:
            return False
        if subscription.options.tags or subscription.options.skip_own or self._hub.on_sent:
            return False
        return session.peer is not None and not session.ended and session.protocol_state is None

    def _go_live(self) -> None:
        """Deliver the buffered live events and switch to live delivery, now that the history has been sent."""
        position = None if self._live_events is None else self._position_after(self._live_events)
        if self._live_events is None or position is None:
            self._hub.clock.callLater(0, self._read_next_page)
            return

        session = self._session
        subscription = self._subscription
        # An event with chosen receivers has no offset, because it is not in the history.
        live = [event for offset, event in self._live_events if offset > self._offset or not offset]
        selector = subscription.selector
        policy = self._policy.rule.slow
        subscription.recovery = None

        # The page may include publications that the store has not yet delivered live. Those must not be sent twice.
        # A renewed subscription that intercepted nothing has replayed nothing, and still needs them.
        has_replayed = not self._renewed or self._first_live_offset > 0
        has_pending_writes = self._policy.is_asynchronous and self._histories.batches_in_flight > 0
        if has_replayed and self._policy.is_tracked:
            continue_from(session, subscription, position)
        elif has_replayed and (self._policy.is_shared or has_pending_writes):
            subscription.epoch, subscription.seen_offset = position
        self._reset_live_buffer(None)
        update_selective(session, subscription)

        for event in live:
            if not gets_from_journal(session, event) and (selector is None or selector.accepts(event, policy)):
                self._hub.deliver_accepted(event, (session,), None, policy)
        self._read_slots.release()

    def _position_after(self, live: list[tuple[int, Message]]) -> Position | None:
        """Return the position of the last buffered event.

        Return None if the buffered events do not directly follow the part of the history that was read.
        """
        position = self._epoch, self._offset
        for offset, event in live:
            epoch = event.get(kinds.EPOCH, "")
            if not offset or (epoch == position[0] and offset <= self._offset):
                continue
            if self._policy.is_tracked and not follows(position, epoch, offset):
                return None
            position = epoch, offset
        return position

    def _fail(self, error: errors.RelayError) -> None:
        """Abort the recovery: reject the subscription, or close the session if the reply was already sent."""
        self._read_slots.release()
        self._reset_live_buffer(None)
        session = self._session
        if not self._replied:
            self._replied = True
            self._cancelled = True
            self._hub.send_error(session, Message(kinds.SUBSCRIBE, self._name, seq=self._seq), error)
            self._subscription.recovery = None
            self._unsubscribe(session, self._name)
        elif self.filling:
            # The same happens to all subscribers of the channel. Until its turn, this one gets no more of its events.
            self._cancelled = True
            self._hub.gap_notices.add_closing(session, str(error))
        else:
            self._cancelled = True
            session.close(kinds.UNAVAILABLE, str(error))
