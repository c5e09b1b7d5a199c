"""Worker 0's stores, as the other workers have them: the same interfaces, over ``work``. Histories are in
``relay.cluster.routing.remote_history``."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from zope.interface import implementer

from relay.cluster.routing.internal_rpc import InternalRpc
from relay.errors import RelayError
from relay.interfaces import ILastValues, IPresence
from relay.interfaces.records import LastValue


@implementer(IPresence)
class RemotePresenceStore:
    """When users were last here, for the other workers."""

    def __init__(self, work: Callable[[], InternalRpc]) -> None:
        self._work = work

    def seen(self, batch: Sequence[tuple[str, str, int]]) -> None:
        """Users whose last session has ended."""
        self._work().tell(0, "seen", batch)

    def last_seen(self, realm: str, user: str, done: Callable[[int | RelayError], None]) -> None:
        """Unix time in ms."""
        self._work().ask(0, "last seen", (realm, user), int, lambda found, error: done(error or found))


@implementer(ILastValues)
class RemoteLastValues:
    """The copy of last values on the disk, for the other workers."""

    def __init__(self, work: Callable[[], InternalRpc]) -> None:
        self._work = work

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Have these."""
        self._work().ask(0, "keep values", batch, None, lambda _, error: done(error))

    def take(self) -> Sequence[LastValue]:
        """They come when the link stands."""
        return ()
