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
    """The publications of channels, in the order of their offsets.

    Promise:

    - Offsets of a channel are 1, 2, 3 … without gap, in the order in which the appends were submitted. A failed append
      takes no offset; two publications never have the same one, whatever crashes.
    - A channel's ``epoch`` is made with its first publication and changes when its log was lost or purged: a position
      is an offset together with its epoch.
    - When ``done`` is called, what carries no error is as safe as the store makes it: on the disk (synced), or for a
      memory store in this process. What carries one was certainly not stored (outcome ``not_done``), or nobody knows
      (``unknown``).
    - ``done`` is called in the reactor's thread, once per batch, in the order of submission; a memory store calls it
      before the method returns, and so does any store that refuses a batch because it is closed or because too many
      refused ones wait already. Nothing here blocks.
    - Trimming by retention and expiry happens behind, in small steps; what is over its limits may still be read.
    """

    def append(batch: Sequence[HistoryAppend], done: Callable[[Sequence[HistoryAppend]], None]) -> None:
        """Store publications; each comes back with its ``offset`` and ``epoch``, or with an ``error``: ``Full`` when
        the disk or a quota is (temporary), ``Unavailable`` while the store is stopping."""

    def read(wanted: HistoryQuery, done: Callable[[HistoryResult], None]) -> None:
        """A part of a channel's history. A channel that nobody published to, or that was forgotten, has epoch '' and
        ``last`` 0; ``forgotten`` tells them apart from what somebody knew."""

    def purge(realm: str, channel: str, done: Callable[[RelayError | None], None]) -> None:
        """Forget a channel's publications; the next one begins another epoch."""


class ISharedHistory(IHistory):
    """One history for several nodes, with one log, one epoch and one order for all of them. Each of them is told what
    was stored, of whatever node, and delivers it to its own clients; so whoever appends does not."""


class IEventHistory(IHistory):
    """A history in this process, which takes an event as it is and writes its frame only for who reads it."""

    def keep(realm: str, event: Message, at_ms: int, retention: Retention) -> None:
        """Store ``event``, which has no fields, and give it ``offset`` and ``epoch``, as ``append`` would store its
        frame. Neither expires it nor is it retained. Raises ``Full``; then it has no fields."""


class IQueueStore(Interface):
    """Messages that wait until somebody has acknowledged them, by realm and queue.

    Promise: as ``IHistory`` for ``done`` and errors. A message that was stored is there after any crash until it was
    settled as ``ACKED``, expired or purged; a settlement that was reported is never undone by a crash. Numbers of a
    queue grow in the order of submission and are never given twice, though a queue that was empty may skip some.
    Leases are not stored: after a restart all that was not settled waits again.
    """

    def put(batch: Sequence[QueuePut], done: Callable[[Sequence[QueuePut]], None]) -> None:
        """Store messages; each comes back with its ``number``, or with an ``error``: ``Full``, ``Unavailable``."""

    def settle(batch: Sequence[QueueSettlement], done: Callable[[Sequence[QueueSettlement]], None] | None) -> None:
        """Remove, postpone, bury or revive messages. ``done`` None: the caller need not know."""

    def load(
        realm: str,
        queue: str,
        after: int,
        limit: int,
        dead: bool,
        done: Callable[[Sequence[QueueItem] | RelayError], None],
    ) -> None:
        """At most ``limit`` messages with numbers over ``after``, ascending, those that have not expired; the waiting
        ones or the dead ones. Fewer when they are large, see ``relay.interfaces.records.is_end``."""

    def states(done: Callable[[Sequence[QueueState] | RelayError], None]) -> None:
        """All queues that hold a message or are paused: asked once, at the start."""

    def purge(realm: str, queue: str, dead: bool, done: Callable[[int | RelayError], None]) -> None:
        """Remove all waiting messages, or all dead ones; how many there were."""

    def pause(realm: str, queue: str, paused: bool, done: Callable[[RelayError | None], None]) -> None:
        """Keep in mind that a queue is not to be delivered from."""


class ILastValues(Interface):
    """The last values of channels without history, beyond the life of the process; the core has all of them in memory.

    Promise: as ``IHistory`` for ``done``. What it was called for without an error is there after any crash.
    """

    def keep(batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Have these, each channel at most once, in the place of what there was; an empty frame removes it."""

    def take() -> Sequence[LastValue]:
        """All that there were when the store was opened, those of histories, too. Once: they are forgotten then."""


class ISessionStore(Interface):
    """Sessions beyond the life of the process, with what waits for them.

    Promise: as ``IHistory`` for ``done``. The changes of a batch are stored together or not at all.
    """

    def change(batch: Sequence[SessionChange], done: Callable[[RelayError | None], None]) -> None:
        """Store what is new."""

    def take() -> Sequence[StoredSession]:
        """All that there were when the store was opened. Once: they are forgotten then."""


class ISessionHolder(Interface):
    """The core, as ``ISharedSessions`` sees it."""

    def adopt(found: StoredSession) -> None:
        """A session of a node that is gone is this one's from now on."""

    def lost(number: int) -> None:
        """One of this node's is another's."""


class ISharedSessions(ISessionStore):
    """Sessions beyond the life of the node, in a cluster. Each has one node that holds it, and another one when that is
    gone; only what the holder says counts. Numbers of sessions are the same on all nodes.

    Promise: ``done`` is called in the order of the batches. A batch that has failed may be stored in part.
    """

    first: int = Attribute("The numbers behind this one are this node's to give.")
    troubled: bool = Attribute("Whether there may be sessions whose node is gone.")

    def claim(device: tuple[str, str, str], done: Callable[[OwnedSession | RelayError | None], object]) -> None:
        """Have the session of a realm, user and device adopted here, if its node is gone. ``done`` gets who held it
        when that was looked at, None when there is none, or why that is not known."""


class IPresence(Interface):
    """When users were last here. Who is here now is the core's to know: it follows from the sessions.

    Promise: a lost write costs the last seconds before a crash, nothing else. ``done`` as in ``IHistory``.
    """

    def seen(batch: Sequence[tuple[str, str, int]]) -> None:
        """Realm, user and Unix time in ms of users whose last session has ended. Written behind, never awaited."""

    def last_seen(realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Unix time in ms; 0 for a user who was never here, or is forgotten (``store.users_max``)."""
