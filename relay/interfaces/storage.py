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
    from relay.wire.message import Message, Sender


class IHistory(Interface):
    """Stores the publications of channels in offset order.

    Implementations guarantee the following:

    - A channel's offsets are 1, 2, 3 … without gaps, in submission order. A failed append uses no offset, and no
      offset is assigned twice, even after a crash.
    - A channel's ``epoch`` is created with its first publication, and changes if its log is lost or purged. A
      position consists of an offset and its epoch.
    - When ``done`` is called, records without an error are stored: synced to disk, or in memory for a memory store.
      Records with an error were not stored (outcome ``not_done``), or may have been (``unknown``).
    - ``done`` is called in the reactor thread, once per batch, in submission order. A memory store calls it
      synchronously. So does any store that rejects a batch because it is closed, or because too many rejected
      batches are already waiting. No method blocks.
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
        the result's ``forgotten`` field with that of an earlier result. It changes when the channel is evicted.
        """

    def purge(realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Delete a channel's publications. The next publication starts a new epoch."""


class ISharedHistory(IHistory):
    """A history shared by several nodes, with a single log, epoch and order.

    Every node is notified of every stored publication and then delivers it to its own clients. The caller of ``append``
    must therefore not deliver it.
    """


class IRunHistory(IHistory):
    """A history that accepts runs: records that hold several frames for one channel (``HistoryAppend.more``).

    A run passes through the store as one item, so that most of the cost is paid once rather than for each frame. It has
    no idempotency key and is not retained. Its ``offset`` is that of its first frame.
    """

    def takes_run(realm: str, channel: str, count: int, size: int) -> bool:
        """Return whether ``count`` frames with a total of ``size`` bytes may be appended as one record."""


class IEventHistory(IHistory):
    """An in-memory history that stores event objects directly, and encodes them only when they are read."""

    def keep(realm: str, event: Message, at_ms: int, retention: Retention) -> None:
        """Store ``event``, and set its ``offset`` and ``epoch`` as ``append`` would.

        The event must not have any optional fields yet. It does not expire, and does not become the channel's last
        value. If this raises ``Full``, the event still has no fields.
        """

    def has_room(realm: str, channel: str, retention: Retention, count: int, size: int) -> bool:
        """Return whether ``keep_all`` may be called with up to ``count`` events of ``size`` bytes in all.

        It may not if the history does not exist yet, has another retention, or is close to a limit of the store.
        """

    def keep_all(
        realm: str, channel: str, sender: Sender, bodies: Sequence[bytes], codecs: Sequence[int], at_ms: int
    ) -> tuple[int, str]:
        """Store several events from one sender as ``keep`` would, and return the first offset and the epoch."""


class IHistoryCatalog(Interface):
    """Lists the channels of a history that is stored in this process. ``done`` works as in ``IHistory``."""

    def names(realm: str, after: str, done: Callable[[tuple[Sequence[str], str] | RelayError], None]) -> None:
        """List the next channels whose names sort after ``after``.

        ``done`` receives the names, in any order, and ``after`` for the next call, or "" if there are no more. A store
        may include earlier names, and channels whose publications have all expired.
        """

    def counts(realm: str, names: Sequence[str], done: Callable[[dict[str, int] | RelayError], None]) -> None:
        """Count the stored publications of each of ``names`` that has any."""


class IQueueStore(Interface):
    """Stores queue messages, by realm and queue, until they are acknowledged.

    ``done`` and errors work as in ``IHistory``. A stored message survives any crash until it is ``ACKED``, expires or
    is purged. A confirmed settlement is never undone by a crash. Message numbers increase in submission order and are
    never reused, although a queue that was empty may skip some. Leases are not stored, so all unsettled messages are
    waiting again after a restart.
    """

    def put(batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store messages, setting each record's ``number``, or its ``error`` (``Full`` or ``Unavailable``)."""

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

        With ``dead``, load dead letters instead of waiting messages. Large messages may shorten the page; see
        ``relay.interfaces.records.is_end``.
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
        """Return the sessions found when the store was opened. Works only once."""


class ISessionHolder(Interface):
    """The callbacks through which ``ISharedSessions`` notifies the core of ownership changes."""

    def adopt(found: StoredSession) -> None:
        """Take over a session from a lost node."""

    def lost(number: int) -> None:
        """Report that another node has taken over one of this node's sessions."""


class ISharedSessions(ISessionStore):
    """A session store that is replicated across a cluster, so that sessions survive the loss of a node.

    Each session is owned by one node, and passes to another if that node is lost. Only the owner's updates are applied.
    Session numbers are cluster-wide. ``done`` is called in batch order. A failed batch may be partly stored.
    """

    first: int = Attribute("This node assigns the session numbers that follow this one.")
    troubled: bool = Attribute("Whether any session may belong to a lost node.")

    def claim(
        device: tuple[str, str, str], done: Callable[[OwnedSession | RelayError | None], object], abandoned: int = 0
    ) -> None:
        """Take over the session of a (realm, user, device) if its node is lost, or its number is ``abandoned``.

        ``done`` receives an error, None if there is no such session, or the session together with the node that owned
        it at the time of the lookup.
        """


class IPresence(Interface):
    """Stores when each user was last seen. The core derives who is online now from its sessions.

    A crash may lose the last few seconds of updates. ``done`` works as in ``IHistory``.
    """

    def seen(batch: Sequence[tuple[str, str, int]]) -> None:
        """Record when users were last seen, after their last session has ended.

        Each record is (realm, user, Unix time in ms). The records are written in the background.
        """

    def last_seen(realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Look up a user's last-seen Unix time in ms. It is 0 for unknown or evicted users (``store.users_max``)."""
