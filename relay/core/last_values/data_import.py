"""Moves the last values that a node stored while it ran standalone into the cluster.

A value stays in the node's own store until the cluster has it, or has another value for its channel. An import that is
interrupted or refused therefore continues at the next start.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Final

from twisted.logger import Logger

from relay.errors import Full, RelayError, Unavailable
from relay.interfaces.problems import Problem
from relay.interfaces.records import LastValue

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.table import LastValueTable
    from relay.interfaces.storage import ILastValues

log = Logger()

ATTEMPT_INTERVAL_S: Final = 1.0


class LastValueImport:
    """Writes the values of ``local_store`` to ``table`` and its replicated store, replacing none that it has."""

    def __init__(self, hub: Hub, table: LastValueTable, local_store: ILastValues | None) -> None:
        self._hub = hub
        self._table = table
        self._local_store = local_store
        self._values: list[LastValue] = []
        self._change_numbers: dict[tuple[str, str], int] = {}
        """For each value that the cluster still lacks, the number of the change that put it in the table."""

    def load(self) -> None:
        """Read the local values. Call this once the node's own store is open."""
        if self._local_store is not None:
            self._values = [value for value in self._local_store.take() if not value.epoch]

    def start(self) -> None:
        """Start the import. Call this once the table has the cluster's stored values."""
        self._values = [value for value in self._values if self._add_to_table(value)]
        if self._values:
            self._hub.clock.callLater(ATTEMPT_INTERVAL_S, self._write)

    def _add_to_table(self, value: LastValue) -> bool:
        """Offer a value to the table. Return False if it must stay in the local store, as when the table is full."""
        key = value.realm, value.channel
        if self._table.get(*key) is not None or self._table.get_committed(*key).event is not None:
            return True

        now_ms = int(self._hub.unix_time() * 1000)
        event = self._table.entry_of(value).event
        try:
            if event is not None:
                self._table.require_room(value.realm, event)
        except Full:
            return False
        self._table.load_value(value)
        entry = self._table.get(*key)
        if entry is None:
            return 0 < value.expires_ms <= now_ms  # Only an expired value may be deleted.
        self._change_numbers[key] = entry.number
        return True

    def committed(self, values: Sequence[LastValue]) -> None:
        """Note that these values have reached the cluster's log, so that their channels need no import any more."""
        if self._change_numbers:
            for value in values:
                self._change_numbers.pop((value.realm, value.channel), None)

    def is_waiting(self, realm: str, channel: str) -> bool:
        """Return whether the table has a value for the channel that the cluster still lacks."""
        return (realm, channel) in self._change_numbers

    def problems(self) -> Iterator[Problem]:
        """Yield a problem until the cluster has stored or refused the values. A backup would lack them."""
        if self._values:
            yield Problem("import", "this node's last values have not been imported into the cluster yet", unready=True)

    def _write(self) -> None:
        self._delete_settled()
        if self._values:
            assert self._table.writer is not None
            self._table.writer.keep(self._values, self._written)

    def _written(self, error: RelayError | None) -> None:
        if error is None:
            self._change_numbers.clear()
            self._delete_settled()
        elif isinstance(error, Unavailable):
            self._hub.clock.callLater(ATTEMPT_INTERVAL_S, self._write)
        else:
            # The rest of the batch may have been stored, which ``committed`` has yet to report.
            self._hub.clock.callLater(ATTEMPT_INTERVAL_S, self._leave_for_next_start, error)

    def _leave_for_next_start(self, error: RelayError) -> None:
        self._delete_settled()
        log.warn(
            "the cluster has refused {count} of this node's last values: {error}; restart the node to try again",
            count=len(self._values),
            error=error,
        )
        self._values = []
        self._change_numbers.clear()

    def _is_pending(self, value: LastValue) -> bool:
        key = value.realm, value.channel
        entry = self._table.get(*key)
        return entry is not None and entry.number == self._change_numbers.get(key)

    def _delete_settled(self) -> None:
        """Delete the local copies of the values that have been imported or replaced, or have expired."""
        settled = [value for value in self._values if not self._is_pending(value)]
        self._values = [value for value in self._values if self._is_pending(value)]
        if settled and self._local_store is not None:
            deletions = [LastValue(value.realm, value.channel, b"", value.at_ms) for value in settled]
            self._local_store.keep(deletions, _log_failed_deletion)


def _log_failed_deletion(error: RelayError | None) -> None:
    if error is not None:
        log.warn("imported last values could not be deleted, so the next start repeats them: {error}", error=error)
