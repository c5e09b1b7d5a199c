"""Writes last values to their store, in batches.

A value is written at the end of the reactor iteration if its publisher is waiting for a reply, and otherwise within
``WRITE_S``. A value that is restricted to certain receivers is stored with them (``relay.wire.restricted_frames``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.core.frame_order import LAST_VALUES
from relay.errors import Full, RelayError
from relay.interfaces.records import LastValue
from relay.util.log_throttle import LogThrottle

if TYPE_CHECKING:
    from relay.core.frame_order import FrameSequencer
    from relay.core.hub import Hub
    from relay.core.last_values.base import ChannelKey
    from relay.core.sessions.session import Session
    from relay.wire.internode import DeliveryTally, Done
    from relay.wire.message import Message

log = Logger()

WRITE_S: Final = 1.0
"""The delay before a value is written if no publisher is waiting for confirmation.

If a channel's value changes several times during the delay, only the newest value is written.
"""

OnWritten = Callable[[RelayError | None], None]
Keep = Callable[[Sequence[LastValue], OnWritten], None]
"""Stores a batch, like ``ILastValues.keep``."""


class ValuesRefused(Full):
    """Some values of a batch did not fit, and their channels have kept the previous ones. The others were stored.

    Args:
        reasons: The reason for each refusal, by realm and channel.
    """

    def __init__(self, reasons: dict[tuple[str, str], str]) -> None:
        super().__init__(next(iter(reasons.values())))
        self._reasons = reasons

    def error_for(self, realm: str, channel: str) -> Full | None:
        """Return the error for the publisher of one value, or None if that was stored."""
        reason = self._reasons.get((realm, channel))
        return None if reason is None else Full(reason)


class ValueWriter:
    """Writes to a store that only this process uses, so it also stores the values that arrive from other nodes."""

    _effect_of_failure = "reach only current subscribers"

    def __init__(self, hub: Hub, keep: Keep) -> None:
        self.keep = keep
        self._hub = hub
        self._unwritten: dict[ChannelKey, LastValue] = {}
        self._callbacks: list[OnWritten] = []
        self._is_scheduled = False
        self._log_throttle = LogThrottle(hub.clock, 60.0)

    def write_published(self, value: LastValue, arrived: bool, is_will: bool) -> None:
        """Write a value or deletion that has just been published."""
        self.write(value)

    def write(self, value: LastValue) -> None:
        """Write a value, or a deletion that applies whatever the store has."""
        if not value.frame:  # A deletion with an expiry time would only remove a value that has the same.
            value = LastValue(value.realm, value.channel, b"", value.at_ms)
        self.schedule(value)

    def delete_expired(self, realm: str, channel: str, now_ms: int, expires_ms: int) -> None:
        """Delete a value that has expired, unless the store has received another since."""
        # If this value was never written, the store has an older one that may not have expired.
        is_unwritten = (realm, channel) in self._unwritten
        self.schedule(LastValue(realm, channel, b"", now_ms, 0 if is_unwritten else expires_ms))

    def schedule(self, value: LastValue) -> None:
        """Add a record to the next batch as it is, in place of any earlier one of its channel."""
        self._unwritten[value.realm, value.channel] = value
        if not self._is_scheduled:
            self._is_scheduled = True
            self._call_later(self._submit_scheduled)

    def _call_later(self, submit: Callable[[], None]) -> None:
        self._hub.clock.callLater(WRITE_S, submit)

    def _submit_scheduled(self) -> None:
        self._is_scheduled = False
        self.submit()

    def _submit_at_turn_end(self, done: OnWritten) -> None:
        if not self._callbacks:
            self._hub.flusher.at_turn_end(self.submit)
        self._callbacks.append(done)

    def submit(self) -> None:
        """Write the pending changes now."""
        if not self._unwritten:
            return

        batch = list(self._unwritten.values())
        callbacks = self._callbacks
        self._unwritten = {}
        self._callbacks = []

        def done(error: RelayError | None) -> None:
            if error is not None and self._log_throttle.check("store") is not None:
                effect = self._effect_of_failure
                log.warn("last values could not be stored and {effect}: {error}", effect=effect, error=error)
            for callback in callbacks:
                callback(error)

        self.keep(batch, done)

    def when_stored(self, sequencer: FrameSequencer, session: Session, message: Message, answer: Done) -> Done:
        """Wrap the callback ``answer`` so that it is not called until the value that was just published is on disk.

        Until then, ``sequencer`` delays the session's later frames.
        """
        tallies: list[DeliveryTally] = []
        write_results: list[RelayError | None] = []

        def finish() -> None:
            if not tallies or not write_results:
                return
            error = write_results[0]
            if isinstance(error, ValuesRefused):
                error = error.error_for(session.realm.name, message.name)
            if error is None:
                answer(tallies[0])
            else:
                # The value was delivered and is in memory, so the outcome is not a clean failure.
                self._hub.send_error(session, message, type(error)(str(error), outcome="unknown"))

        def on_stored(error: RelayError | None) -> None:
            write_results.append(error)
            finish()
            sequencer.end_writes(session)

        def on_delivered(tally: DeliveryTally) -> None:
            tallies.append(tally)
            finish()

        self._submit_at_turn_end(on_stored)
        sequencer.begin_writes(session, LAST_VALUES)
        return on_delivered


class SharedValueWriter(ValueWriter):
    """Writes to a store that workers or nodes share. Each process writes the values that its own clients publish.

    The value that reaches the store last wins. The publisher of a will cannot wait for that before it publishes again,
    in another process. A will is therefore written at once, and so is any value that arrives during that write.

    Any other write that is still waiting or under way could replace a newer value too, which is therefore repeated.
    """

    def __init__(self, hub: Hub, keep: Keep) -> None:
        super().__init__(hub, keep)
        self._urgent_writes: dict[ChannelKey, LastValue] = {}
        """The latest unfinished write of each channel's will, or of a value that has to follow the will."""
        self._writes_under_way: Counter[ChannelKey] = Counter()

    def write_published(self, value: LastValue, arrived: bool, is_will: bool) -> None:
        # A write that waits for a leader can be overtaken by the other node's, so this node repeats the newer value.
        key = value.realm, value.channel
        if is_will or key in self._urgent_writes:
            self._write_urgently(value)
        elif not arrived or key in self._unwritten or key in self._writes_under_way:
            # Dropping the older write would not do: two nodes could each drop theirs for the other's value.
            self.write(value)

    def submit(self) -> None:
        keys = list(self._unwritten)

        def finished(error: RelayError | None) -> None:
            for key in keys:
                self._writes_under_way[key] -= 1
                if not self._writes_under_way[key]:
                    del self._writes_under_way[key]

        if keys:
            self._writes_under_way.update(keys)
            self._callbacks.append(finished)
        super().submit()

    def _write_urgently(self, value: LastValue) -> None:
        key = value.realm, value.channel

        def finished(error: RelayError | None) -> None:
            if self._urgent_writes.get(key) is value:
                del self._urgent_writes[key]

        self._urgent_writes[key] = value
        self.write(value)
        self._submit_at_turn_end(finished)
