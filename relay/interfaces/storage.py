"""Interfaces between the core and the stores.

IHistory        publications of channels
IQueueStore     messages that are waiting to be acknowledged
ILastValues     last values (retained messages) of channels
ISessionStore   persistent sessions of disconnected clients
IPresence       when each user was last seen
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from relay.errors import RelayError
    from relay.interfaces.records import (
        HistoryAppend,
        HistoryQuery,
        HistoryResult,
        LastValue,
        OwnedSession,
        QueueItem,
        QueuePut,
        QueueSettlement,
        QueueState,
        Retention,
        SessionChange,
        StoredSession,
    )
    from relay.wire.message import Message


class IHistory(Interface):
    """Stores the publications of channels in offset order.

    Implementations guarantee the following:

    - A channel's offsets are 1, 2, 3 … without gaps, in submission order. A failed append uses no offset, and no
      offset is assigned twice, even after a crash.
    - A channel's ``epoch`` is the ID of its log. It is created with the first publication, and changes if the log is
      lost or purged. An offset is meaningful only together with its epoch.
    - When ``done`` is called, every record without an error has been stored. For a store on disk, that means that it
      has been synced. A record with an error was not stored if the error's outcome is ``not_done``, but may have been
      stored if the outcome is ``unknown``.
    - ``done`` is called in the reactor thread, once per batch, in submission order. It may be called synchronously. A
      memory store always calls it synchronously. Other stores do so only for a batch that they reject, and only if they
      are closed or too many rejected batches are already waiting to be reported.
    - No method blocks.
    - Retention and expiry are enforced in the background, in small steps, so a read may return publications that
      exceed the limits.
    """

    def append(batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications, setting each record's ``offset`` and ``epoch``, or its ``error``.

        The error is ``Full`` (temporary) if the disk or a quota is full, or ``Unavailable`` if the store is stopping.
        """

    def read(wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """Read a page of a channel's history.

        A channel that was never used or was evicted has epoch "" and ``last`` 0. To tell the two cases apart, compare
        the result's ``forgotten`` field with that of an earlier result. That field is a counter that changes when the
        channel is evicted.
        """

    def purge(realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications. The next publication starts a new epoch."""


class ISharedHistory(IHistory):
    """A history that several nodes share, so that they all see the same publications in the same order.

    Every node is notified of every stored publication and then delivers it to its own clients. This includes the node
    that called ``append``, so the caller must not also deliver the publication itself.
    """


class IRunHistory(IHistory):
    """A history that can store several frames for one channel from a single record.

    Such a record is called a run, and its additional frames are in ``HistoryAppend.more``. A run passes through the
    store as one item, so most of the overhead is paid once and not for each frame. A run cannot have an idempotency
    key, and cannot become the channel's last value. Its ``offset`` is the offset of its first frame.
    """

    def takes_run(realm: str, channel: str, count: int, size: int) -> bool:
        """Return whether ``count`` frames with a total of ``size`` bytes may be appended as one record."""


class IEventHistory(IHistory):
    """An in-memory history that stores event objects directly, and encodes them only when they are read."""

    def keep(realm: str, event: Message, at_ms: int, retention: Retention) -> None:
        """Store ``event``, and set its ``offset`` and ``epoch`` as ``append`` would.

        The event must not have any optional fields yet. It does not expire, and does not become the channel's last
        value. If this method raises ``Full``, the event is left without optional fields.
        """


class IHistoryCatalog(Interface):
    """Lists the channels of a history that is stored in this process. ``done`` works as in ``IHistory``."""

    omission: str = Attribute("Why the answers leave some channels out at the moment, or an empty string.")

    def names(realm: str, after: str, done: Callable[[tuple[Sequence[str], str] | RelayError], None]) -> None:
        """List one page of the channels whose names sort after ``after``.

        ``done`` receives two values. The first is the list of names, in any order. The second is the value of ``after``
        for the next page, or "" if this is the last page. The list may also include names that sort earlier, and
        channels whose publications have all expired.
        """

    def counts(realm: str, names: Sequence[str], done: Callable[[dict[str, int] | RelayError], None]) -> None:
        """Count the stored publications of each channel in ``names``. Channels without publications are omitted."""

    def count_by_realm(done: Callable[[dict[str, int] | RelayError], None]) -> None:
        """Count the channels that ``names`` would list, for each realm that has any."""

    def refresh() -> None:
        """Make the next answer current, if answers are otherwise reused for a while."""


class IQueueStore(Interface):
    """Stores queue messages, by realm and queue, until they are acknowledged.

    ``done`` and errors work as in ``IHistory``. A stored message survives any crash until it is ``ACKED``, expires or
    is purged. Once a call to ``settle`` has been confirmed, a crash cannot undo it. Message numbers increase in
    submission order and are never reused, although a queue may skip some numbers after it has been empty. The store
    does not record which messages have been delivered to a consumer, so all unacknowledged messages are waiting again
    after a restart.
    """

    def put(batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store messages, setting each record's ``number``, or its ``error`` (``Full`` or ``Unavailable``).

        Each record is passed to ``done`` once. A cluster's store may report rejected records before the others.
        """

    def settle(batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None) -> None:
        """Delete, postpone, dead-letter or requeue messages. ``done`` may be None if no confirmation is needed."""

    def load(
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """Load up to ``limit`` unexpired messages with numbers above ``after``, in ascending order.

        If ``dead`` is true, load dead letters instead of waiting messages. A page may have fewer than ``limit``
        messages if they are large; see ``relay.interfaces.records.is_end``.
        """

    def states(done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        """List all queues that contain messages or are paused. Called once, at start-up."""

    def purge(realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        """Delete all waiting messages, or all dead letters. ``done`` receives the number deleted."""

    def pause(realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        """Store whether a queue is paused."""


class ILastValues(Interface):
    """Persists the last values (retained messages) of channels without history. The core also has them in memory.

    ``done`` works as in ``IHistory``. A value that was confirmed without an error survives any crash.
    """

    def keep(batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Store or replace last values. An empty frame deletes one. Each channel may appear only once in the batch."""

    def refusal(size: int) -> str:
        """Return why the store has no room for a value of ``size`` bytes, or ""."""

    def read_stored(values: Sequence[LastValue], done: Callable[[Sequence[LastValue] | RelayError], None]) -> None:
        """Read what is stored for the channel of each of ``values``. A missing value has an empty frame."""

    def take() -> Sequence[LastValue]:
        """Return the last values that were found when the store was opened. This works only once.

        The result includes the last values of channels that have a history.
        """


class ISessionStore(Interface):
    """Persists sessions and their pending messages across restarts.

    ``done`` works as in ``IHistory``. Each batch is stored atomically.
    """

    def change(batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Apply a batch of session updates."""

    def take() -> Sequence[StoredSession]:
        """Return the sessions found when the store was opened. This works only once."""


class ISessionHolder(Interface):
    """The callbacks through which ``ISharedSessions`` notifies the core of ownership changes."""

    def adopt(found: StoredSession) -> None:
        """Take over a session from a lost node."""

    def lost(number: int) -> None:
        """Report that another node has taken over one of this node's sessions."""


class ISharedSessions(ISessionStore):
    """A session store that is replicated across a cluster, so that sessions survive the loss of a node.

    Each session is owned by one node, and passes to another if that node is lost. Only the owner's updates are applied.
    Session numbers are cluster-wide. ``done`` is called in the order in which the batches were submitted. A failed
    batch may be partly stored.
    """

    first: int = Attribute("This node assigns the session numbers that follow this one.")
    troubled: bool = Attribute("Whether any session may belong to a lost node.")

    def claim(
        device: tuple[str, str, str], done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Look up the session of ``device``, a (realm, user, device name) tuple, and take it over if its owner is lost.

        ``abandoned`` is the number of a session that should be taken over even if its owner is reachable.

        ``done`` receives an ``OwnedSession``, which names the node that owned the session at the time of the lookup. It
        receives None if the device has no session, or an error if the lookup failed.
        """


class IPresence(Interface):
    """Stores when each user was last seen. The core knows from its own sessions which users are currently online.

    A crash may lose the last few seconds of updates. ``done`` works as in ``IHistory``.
    """

    def seen(batch: Sequence[tuple[str, str, int]]) -> None:
        """Record when users were last seen, after their last session has ended.

        Each record is (realm, user, Unix time in ms). The records are written in the background.
        """

    def forget(realm: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete the times of all users of a realm."""

    def last_seen(realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Look up a user's last-seen Unix time in ms.

        The time is 0 if the user is unknown, or was evicted because of the limit ``store.users_max``.
        """
