"""Saves one room for as long as this host owns it, and then releases or finishes it."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay import errors
from relay.core.rooms.checkpoints.requests import OWNED_S, RESUMABLE_S, Action, Checkpoint, Stamp, Write
from relay.core.rooms.checkpoints.runner import CheckpointedRunner
from relay.core.rooms.checkpoints.store_client import REQUEST_S_MAX, StoreClient, lease_time
from relay.core.rooms.problems import SHOWN_S
from relay.util.backoff import Backoff

log = Logger()

WRITE_S: Final = 1.0
"""How long a room plays on while the checkpoint that is due is being written."""
RETRY_S: Final = 0.5
FULL_SHOWN_S: Final = 20.0
"""Each retry renews the problem of a full store, so it can end soon after there is space again."""
CLOSED_RETRY_S: Final = 1.0
CLOSED_RETRY_S_MAX: Final = 60.0
_UNSAVABLE: Final = errors.LimitExceeded, errors.Unsupported, errors.InternalError
"""The errors for a room that is too large, that would lose a secret, or whose code fails."""


class OwnershipEnded(Exception):
    """The room has been released, or is no longer this host's."""


class Ownership:
    """This host's ownership of one room. ``keep`` runs for as long as it lasts.

    Args:
        claim: The stamp with which the room was claimed, or None if it is new.
        on_dismissed: Called when the room has stopped running, but its ``closed`` may not have returned.

    Attributes:
        is_stored: Whether the store is known to have had the room under this host's name.
        gives_up_at: The time after which a failure is not retried, because the node is stopping.
    """

    def __init__(
        self, runner: CheckpointedRunner, store: StoreClient, claim: Stamp | None, on_dismissed: Callable[[], object]
    ) -> None:
        self.runner = runner
        self.is_stored = claim is not None
        self.gives_up_at = math.inf
        self._standing = runner.standing
        self._store = store
        self._on_dismissed = on_dismissed
        self._clock = runner.environment.hub.clock
        self._owned_since = next(store.serials) if claim is None else claim.serial
        self._may_create = claim is None
        self._is_finished = claim is not None and claim.is_finished
        self._has_final_state = True
        self._has_ended = False
        self._saved_at = self._clock.seconds()
        self._waiters: list[Deferred[bool]] = []
        self._saving_waiters: list[Deferred[bool]] = []

    def confirm(self, sent_at: float) -> None:
        """Note that a heartbeat, sent at this ``lease_time``, has found the room to be this host's."""
        standing = self._standing
        standing.owned_until = max(standing.owned_until, sent_at + OWNED_S)

    async def save(self) -> bool:
        """Store the room as it is now, and return whether that has certainly succeeded."""
        saved: Deferred[bool] = Deferred(lambda waiter: waiter.callback(False))
        self._waiters.append(saved)
        self._standing.save_soon()
        return await saved.addTimeout(REQUEST_S_MAX, self._clock)

    def release(self) -> None:
        """Pause the room, save it, and leave it to another host. A room that is closing is finished instead."""
        if not self._standing.is_leaving:
            self._standing.is_leaving = True
            self._standing.save_soon()

    def abandon(self) -> None:
        """Discard this copy of the room, and leave the stored one as it is."""
        if not self._has_ended:
            self._has_ended = True
            self.runner.abandon()
            self._standing.save_soon()  # This wakes ``keep``.
            self._answer_all(is_saved=False)

    async def keep(self) -> None:
        """Save the room until it ends, see that its ``closed`` returns, and delete it."""
        try:
            await self._wait_until_due()
            while not self._is_finished:
                await self._save_in_turn()
                if not self._is_finished:
                    await self._wait_until_due()
            await self._finish()
            await self._delete()
        except OwnershipEnded:
            return
        finally:
            self.abandon()

    # --- saving -------------------------------------------------------------------------------------------------------

    async def _save_in_turn(self) -> None:
        async with self._store.save_slots:
            await deferLater(self._clock, 0)  # Otherwise, saves that fail at once would run nested on the stack.
            self._require_ownership()
            self._saving_waiters = self._waiters
            self._waiters = []
            try:
                if self.runner.closing:
                    await self._save_end()
                else:
                    await self._save_play()
            except errors.RelayError as error:
                self._handle_failure(error)

    async def _save_play(self) -> None:
        runner = self.runner
        interval_s = runner.room_type.checkpoint_s
        taken_at = lease_time(self._clock)
        self._standing.due_at = self._clock.seconds() + interval_s
        is_release = self._standing.is_leaving and self.is_stored
        await self._write("release" if is_release else "save", runner.create_checkpoint())

        self._saved_at = self._clock.seconds()
        self._standing.saved_until = taken_at + interval_s + WRITE_S
        if is_release and not runner.closing:
            runner.send_events()
        else:
            runner.send_events_if_playing()
        _answer(self._saving_waiters, is_saved=True)
        if is_release:
            raise OwnershipEnded
        if self._standing.is_leaving:
            self._standing.save_soon()

    async def _save_end(self) -> None:
        self._standing.due_at = math.inf
        try:
            await self._write("save", self.runner.create_checkpoint(), is_finished=True)
        except (errors.Full, *_UNSAVABLE) as error:
            self._report(error)
            if not self._may_create:
                await self._write("save", is_finished=True)  # The stamp alone needs no further space.
            self._has_final_state = False
        self._is_finished = True

    def _handle_failure(self, error: errors.RelayError) -> None:
        self._require_ownership()
        self._report(error)
        now = self._clock.seconds()
        self._standing.due_at = now + RETRY_S
        if now >= self.gives_up_at:
            log.warn(
                "the room {room} stops without a last checkpoint: {error}", room=self.runner.name, error=str(error)
            )
            raise OwnershipEnded

        # A paused room cannot shrink, so waiting would not help. But the cause may be a join, which is now undone.
        is_hopeless = isinstance(error, _UNSAVABLE) and not self._saving_waiters
        if not self.runner.closing and (is_hopeless or now - self._saved_at > RESUMABLE_S):
            log.warn("closing the room {room}, which cannot be saved: {error}", room=self.runner.name, error=str(error))
            self.runner.close("unsaved")
        _answer(self._saving_waiters, is_saved=False)

    def _report(self, error: errors.RelayError) -> None:
        remedies: dict[type, str] = {
            errors.Full: "raise the quota of the keys that rooms.key_group names",
            errors.LimitExceeded: "make its state, or its members' info, smaller",
            errors.InternalError: "'relay application errors' has the traceback",
        }
        if type(error) in remedies:  # The store reports its own outages.
            summary = f"a room of the class {type(self.runner.room).__name__} cannot be saved"
            shown_s = FULL_SHOWN_S if isinstance(error, errors.Full) else SHOWN_S
            self.runner.environment.problems.report(summary, f"{error}; {remedies[type(error)]}", shown_s)

    async def _write(self, action: Action, checkpoint: Checkpoint | None = None, is_finished: bool = False) -> None:
        runner = self.runner
        if self._may_create:
            action = "create"
        stamp = Stamp(self._store.host, next(self._store.serials), self._standing.rollbacks, is_finished)
        write = Write((runner.realm, runner.name), action, stamp, self._owned_since, checkpoint)
        sent_at = lease_time(self._clock)
        try:
            is_owner = await self._store.request(write)
        except errors.RelayError as error:
            if error.outcome == "unknown":  # Another host could finish the room, and a second creation would revive it.
                self._may_create = False
            raise
        self._require_ownership()
        if not is_owner:
            raise OwnershipEnded

        self.is_stored = True
        self._may_create = False
        if action == "create":
            self.confirm(sent_at)

    # --- finishing ----------------------------------------------------------------------------------------------------

    async def _finish(self) -> None:
        if self._has_final_state:
            self._announce_end()
            attempt = self._call_closed()
        else:
            # No other host could store this result, so the members must not see it earlier.
            await self._repeat_closed(self._call_closed())
            self._announce_end()
            attempt = None

        self.runner.dismiss_members()
        self._on_dismissed()
        if attempt is not None:
            await self._repeat_closed(attempt)

    def _announce_end(self) -> None:
        self._require_ownership()
        self.runner.send_final_state()
        self._answer_all(is_saved=True)

    def _call_closed(self) -> Deferred[bool]:
        """Return a Deferred that says whether ``closed`` has returned. Its entry reports an exception."""
        attempt: Deferred[Any] = maybeDeferred(self.runner.call_closed)
        return attempt.addCallbacks(lambda _: True, lambda _: False)

    async def _repeat_closed(self, attempt: Deferred[bool]) -> None:
        backoff = Backoff(CLOSED_RETRY_S, CLOSED_RETRY_S_MAX)
        deadline = self._clock.seconds() + RESUMABLE_S
        while not await attempt:
            if self._clock.seconds() >= deadline:
                log.error("giving up on the room {room}, whose closed() keeps failing", room=self.runner.name)
                return
            await self._wait_to_retry(backoff.next_s())
            attempt = self._call_closed()

    async def _delete(self) -> None:
        while not self._may_create:
            try:
                return await self._write("delete")
            except errors.RelayError:
                await self._wait_to_retry(RETRY_S)
        return None

    # --- waiting ------------------------------------------------------------------------------------------------------

    async def _wait_to_retry(self, delay_s: float) -> None:
        self._standing.due_at = self._clock.seconds() + delay_s
        if self._standing.due_at >= self.gives_up_at:
            raise OwnershipEnded  # The next owner tries again.
        await self._wait_until_due()

    async def _wait_until_due(self) -> None:
        self._require_ownership()
        due: Deferred[None] = Deferred()
        delay_s = max(0.0, self._standing.due_at - self._clock.seconds())
        self._standing.timer = self._clock.callLater(delay_s, due.callback, None)
        await due
        self._require_ownership()

    def _require_ownership(self) -> None:
        if self._has_ended:
            raise OwnershipEnded

    def _answer_all(self, is_saved: bool) -> None:
        _answer(self._saving_waiters, is_saved)
        _answer(self._waiters, is_saved)


def _answer(waiters: list[Deferred[bool]], is_saved: bool) -> None:
    while waiters:
        waiter = waiters.pop(0)
        if not waiter.called:
            waiter.callback(is_saved)
