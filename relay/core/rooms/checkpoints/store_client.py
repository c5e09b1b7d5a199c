"""Sends one host's requests to the store of checkpoints, and limits their number and duration."""

from __future__ import annotations

import itertools
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredSemaphore
from twisted.internet.interfaces import IReactorTime

from relay import errors
from relay.core.rooms.checkpoints.requests import (
    Action,
    Checkpoint,
    Claimed,
    RoomKey,
    SendRequest,
    Stamp,
    StoreRequest,
    Write,
)
from relay.hosting.portable_deferred import PortableDeferred
from relay.util.coroutines import start_coroutine
from relay.util.monotonic_clock import suspended_s

REQUEST_S_MAX: Final = 4.0
SAVES_MAX: Final = 64
"""The number of concurrent saves. It leaves most of the store's ``writes_max`` to the application."""


def lease_time(clock: IReactorTime) -> float:
    """Return the time by which ownership runs out. Other hosts keep counting while this machine is suspended."""
    return clock.seconds() + suspended_s()


class StoreClient:
    """A host's connection to the store.

    Attributes:
        serials: Numbers the host's writes.
        save_slots: Must be held during a save.
    """

    def __init__(self, send: SendRequest, clock: IReactorTime, host: str) -> None:
        self.host = host
        self.serials = itertools.count(1)
        self.save_slots = DeferredSemaphore(SAVES_MAX)
        self._send = send
        self._clock = clock
        self._pending: set[Deferred[Any]] = set()
        self._is_closed = False

    async def request(self, request: StoreRequest) -> Any:
        """Return the response. Raises ``Full``, ``LimitExceeded`` for a room that is too large, or ``Unavailable``."""
        if self._is_closed:
            raise errors.Unavailable("the node is stopping")
        pending = start_coroutine(self._send(request))
        self._pending.add(pending)
        timer = self._clock.callLater(REQUEST_S_MAX, pending.cancel)
        try:
            return await PortableDeferred(pending)
        except CancelledError:
            raise errors.Unavailable("the key-value store does not answer", outcome="unknown") from None
        except errors.RelayError as error:
            if isinstance(error, errors.Full) or (isinstance(error, errors.LimitExceeded) and not error.temporary):
                raise
            raise errors.Unavailable(str(error), outcome=error.outcome) from None
        finally:
            self._pending.discard(pending)
            if timer.active():
                timer.cancel()

    async def give_back(
        self, room: RoomKey, claimed: Claimed, action: Action, checkpoint: Checkpoint | None = None
    ) -> None:
        """Release or delete a room that was claimed, but does not run. Raises ``RelayError``."""
        claim = claimed.stamp
        is_finished = claim.is_finished or (checkpoint is not None and checkpoint.interruption is not None)
        stamp = Stamp(claim.host, next(self.serials), claim.rollbacks, is_finished)
        is_owner = await self.request(Write(room, action, stamp, claim.serial, checkpoint))
        if not is_owner:
            raise errors.Unavailable(f"another node has taken over {room[1]}; try again", outcome="not_done")

    def close(self) -> None:
        """Fail the pending requests, and all later ones."""
        self._is_closed = True
        for pending in list(self._pending):
            pending.cancel()
