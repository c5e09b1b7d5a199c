"""Detects that a cluster node's write-ahead log was restored from an older copy.

A node that has forgotten a vote or an acknowledged entry must not rejoin the cluster. If it did, two leaders could be
elected, and committed data could be lost. Once a second, the node therefore records in a *marker* file how far the log
has been synced (see ``relay.store.rollback_markers``). The node reads that position from the *hint file*, a small file
in which the log records its own progress. A log that is older than its marker is rejected.

The marker also shows if the whole directory was copied. Such a copy might be out of date, but the directory might
equally well just have been moved. The node therefore only logs a warning in that case.
"""

from __future__ import annotations

from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.errors import ConfigError
from relay.store.filesystem import OsFileSystem
from relay.store.rollback_markers import NO_SPACE_ERRNOS, FileGeneration, RollbackMarkers
from relay.store.wal.format import SEQUENCE_SHIFT
from relay.store.wal.recovery import read_hint

UPDATE_INTERVAL_S: Final = 1.0
"""Interval between marker updates."""
LINEAGE_BYTES: Final = 7

log = Logger()


class LogRollbackMarkers:
    """Maintains the rollback markers in ``directory``.

    The markers protect the log in ``log_directory``. ``incarnation`` is the ID of the node's data directory.
    """

    def __init__(
        self,
        directory: str,
        log_directory: str,
        incarnation: bytes,
        clock: IReactorTime,
    ) -> None:
        self._log_directory = log_directory
        self._updates = LoopingCall(self._update)
        self._updates.clock = clock
        # Only markers of the same data directory are compared. A lineage is a positive 64-bit integer.
        self._lineage = int.from_bytes(incarnation[:LINEAGE_BYTES], "big") + 1
        self._markers = RollbackMarkers(directory)

    def check_and_mark(self) -> None:
        """Check the open log against the existing markers, and create this run's marker.

        Raises ``ConfigError`` if the log was rolled back, or ``OSError``.
        """
        counter = self._read_synced_position()
        markers = [marker for _, marker in self._markers.read() if marker.generation.lineage == self._lineage]
        if any(marker.generation.counter > counter for marker in markers):
            raise ConfigError(
                f"{self._log_directory} was restored from an older copy. This node may have lost votes and"
                " entries that it acknowledged, and cannot rejoin; see docs/deployment/backup.md"
            )
        if not all(marker.is_original for marker in markers):
            log.warn(
                "{directory} was copied here: if the node kept running after the copy was made, stop it at once;"
                " see docs/deployment/backup.md",
                directory=self._markers.path,
            )

        try:
            self._markers.create_marker(FileGeneration(self._lineage, counter))
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:  # a member may start on a full disk
                raise

    def start(self) -> None:
        """Start recording the log's synced position periodically."""
        self._updates.start(UPDATE_INTERVAL_S).addErrback(
            lambda failure: log.failure("failed to update the rollback marker of the cluster's log", failure)
        )

    def close(self) -> None:
        """Record the final position after the log has been closed."""
        if self._updates.running:
            self._updates.stop()
        self._update()
        self._markers.close()

    def _update(self) -> None:
        # An unreadable hint file must not move the marker back.
        position = max(self._read_synced_position(), self._markers.counter)
        self._markers.write(counter=position, copied=0)

    def _read_synced_position(self) -> int:
        hint = read_hint(OsFileSystem(), self._log_directory)
        if hint is None:
            return 0
        # The segment and the offset within it form one number that only grows.
        return hint.sequence << SEQUENCE_SHIFT | hint.offset
