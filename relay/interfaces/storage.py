"""The border between the core and what is stored beside histories and queues, as interfaces; part of
``relay.interfaces``.

    core ── ILastValues ───▶ store     last values of channels
    core ── ISessionStore ─▶ store     sessions that wait for their clients for days
    core ── IPresence ─────▶ store     who was here last, beyond the life of sessions
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from zope.interface import Attribute, Interface

if TYPE_CHECKING:
    from relay.errors import RelayError
    from relay.interfaces.records import LastValue, OwnedSession, SessionChange, StoredSession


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
