"""Tracks the room of a database file, under ``store.file_bytes_max`` and on its disk (see ``relay.interfaces.space``).

Writers decrement an estimate, which is periodically measured again. Pages freed by trimming and acknowledgements count
as room, although the file does not shrink.

Deleting rows can briefly need extra pages. SQLite's own hard limit, ``max_page_count``, is therefore set higher than
``store.file_bytes_max``, so that acknowledgements and trimming still work while new publications are being rejected.
"""

from __future__ import annotations

import os.path
import sqlite3
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

from relay.interfaces.problems import Problem
from relay.interfaces.space import LARGEST_FIRST, REPORTED_OWNERS_MAX, Owner, Room, space_problem
from relay.store.filesystem import disk_space
from relay.store.internal_names import INTERNAL_REALM_PREFIX
from relay.store.quota import OVERHEAD_BYTES

OVERDRAFT_BYTES: Final = 4_194_304
OVERDRAFT_DIVISOR: Final = 20
"""SQLite's hard limit exceeds the configured one by ``OVERDRAFT_BYTES + file_bytes_max // OVERDRAFT_DIVISOR``."""
MEASURE_EVERY: Final = 64
"""Number of transactions between measurements."""
MEASURE_DIVISOR: Final = 32
"""The room is also measured when this part of it has been used, because other files share the disk."""
NEARLY_FULL_BYTES: Final = 16_777_216
"""Below this many free bytes, the free space is measured in every transaction."""
UNKNOWN_DISK: Final = Room(1 << 62)
DISK_IS_FULL: Final = "the store is full: its disk has no free space"

_LARGEST_OWNERS: Final = (
    "SELECT size, kind, realms.name, owner FROM ("
    f" SELECT bytes + kept * {OVERHEAD_BYTES} + retained_bytes AS size, 'channel' AS kind, realm, name AS owner"
    " FROM channels JOIN channel_names USING (realm, channel) UNION ALL"
    " SELECT waiting_bytes + dead_bytes, 'queue', realm, name FROM queues JOIN queue_names USING (realm, queue)"
    ") JOIN realms ON realms.id = realm WHERE size > 0 AND substr(realms.name, 1, 1) <> ? ORDER BY size DESC LIMIT ?"
)


class Measurement(NamedTuple):
    """The state of a file and its disk. It is replaced as a whole, so any thread may read it.

    Attributes:
        used_bytes, reusable_bytes: The size of the pages that are in use, and of those that are free.
        disk: The room on the disk, including the reusable pages.
        transaction_bytes: How much may be written before the next measurement.
        margin: While more than this remains of that, nobody is refused.
    """

    used_bytes: int
    reusable_bytes: int
    file: Room
    disk: Room
    transaction_bytes: int
    margin: int


class FreeSpace:
    """Tracks how much more data the file can accept.

    Attributes:
        bytes: The estimate of how much may still be written.
        margin: While more ``bytes`` than this remain, the writer need not call ``refusal_for``.
        is_disk_low: Whether the disk is so full that the write-ahead log must be kept small.
        disk_full_error: The error message with which all new data is rejected while the disk is full, or "".
    """

    def __init__(self, connection: sqlite3.Connection, path: str, file_bytes_max: int) -> None:
        self._connection = connection
        self._path = path
        self._file_bytes_max = file_bytes_max
        self._page_bytes: int = connection.execute("PRAGMA page_size").fetchone()[0]
        self.disk_full_error = ""

        hard_limit = file_bytes_max + file_bytes_max // OVERDRAFT_DIVISOR + OVERDRAFT_BYTES
        connection.execute(f"PRAGMA max_page_count = {hard_limit // self._page_bytes}")
        self.measure()

    def measure(self) -> None:
        """Measure the free space again."""
        execute = self._connection.execute
        size: int = execute("PRAGMA page_count").fetchone()[0] * self._page_bytes
        reusable: int = execute("PRAGMA freelist_count").fetchone()[0] * self._page_bytes
        used = size - reusable
        file = Room(self._file_bytes_max - used)
        disk = UNKNOWN_DISK
        writable = file.bytes

        free, total = disk_space(os.path.dirname(self._path))
        if total:
            # The new pages in the write-ahead log have yet to be copied into the file.
            free -= max(0, size - os.path.getsize(self._path))
            disk = Room.above_reserve(free, total).after(-reusable)
            # New data is written twice, and a log that cannot be copied into the file would block all writes for good.
            writable = min(writable, disk.bytes, reusable + free // 2)

        self.margin = disk.margin_for(used + max(0, writable))
        self.measurement = Measurement(used, reusable, file, disk, writable, self.margin)
        self.bytes = writable
        self.is_disk_low = disk.after(reusable).is_low(used)
        self._transactions_since_measured = 0

    @property
    def room_bytes(self) -> int:
        """The room at the latest measurement, under whichever limit is nearer."""
        measurement = self.measurement
        return max(0, min(measurement.file.bytes, measurement.disk.bytes))

    def begin_transaction(self, refusing: str = "") -> None:
        """Start a transaction. If ``refusing`` is not empty, reject all new data with that error message."""
        self.disk_full_error = refusing
        if refusing:
            self.bytes = 0
            return

        self._transactions_since_measured += 1
        written = self.measurement.transaction_bytes - self.bytes
        is_outdated = self._transactions_since_measured >= MEASURE_EVERY or written > self.bytes // MEASURE_DIVISOR
        if is_outdated or self.bytes < NEARLY_FULL_BYTES:
            self.measure()

    def refusal_for(self, size: int, owner_bytes: int = 0, realm_bytes: int = 0) -> str:
        """Return an error message if the writer must reject ``size`` more bytes, otherwise ""."""
        return self.disk_full_error or self.lack_of_room(size, owner_bytes, realm_bytes)

    def lack_of_room(self, size: int, owner_bytes: int, realm_bytes: int) -> str:
        """Return why a channel or queue of ``owner_bytes`` may not grow by ``size``, or "". Any thread may ask."""
        used, _, file, disk, transaction_bytes, margin = self.measurement
        remaining = self.bytes - size
        if remaining >= margin:
            return ""

        written = transaction_bytes - remaining
        if file.bytes < written:
            return f"the store is full: it is at its limit of {self._file_bytes_max} bytes (store.file_bytes_max)"
        if remaining < 0:
            return DISK_IS_FULL

        # Small publications are packed, and then take far less than they are charged.
        owner_bytes = min(owner_bytes, used + written)
        realm_bytes = min(realm_bytes, used + written)
        if owner_bytes > file.after(written).owner_bytes_max(realm_bytes):
            return f"{LARGEST_FIRST}: it is near its limit of {self._file_bytes_max} bytes (store.file_bytes_max)"
        if owner_bytes > disk.after(written).owner_bytes_max(realm_bytes):
            return f"{LARGEST_FIRST}: its disk has little free space"
        return ""

    def lack_of_room_on(self, other_disk: Room, size: int, owner_bytes: int, realm_bytes: int) -> str:
        """Like ``lack_of_room``, for a copy of the file on another disk. ``other_disk`` is its room without it."""
        measurement = self.measurement
        used = measurement.used_bytes + measurement.transaction_bytes - self.bytes + size
        if min(owner_bytes, used) > other_disk.after(used).owner_bytes_max(min(realm_bytes, used)):
            return f"{LARGEST_FIRST}: the disks of other nodes have little free space"
        return ""


def find_largest_owners(connection: sqlite3.Connection) -> list[Owner]:
    """Return the largest channels and queues that an operator can purge. Raises ``sqlite3.Error``."""
    return [Owner(*row) for row in connection.execute(_LARGEST_OWNERS, (INTERNAL_REALM_PREFIX, REPORTED_OWNERS_MAX))]


def room_problems(
    measurements: Sequence[Measurement], largest: Sequence[Owner], reports_disk: bool
) -> Iterator[Problem]:
    """Yield a problem for each limit that some files on one disk are approaching."""
    if any(each.file.is_low(each.used_bytes) for each in measurements):
        remedy = "raise store.file_bytes_max or set store.realm_bytes_max"
        yield space_problem("at least 80% of the store's file is used", remedy, largest)

    used_bytes = sum(each.used_bytes for each in measurements)
    if reports_disk and any(each.disk.is_low(used_bytes) for each in measurements):
        yield space_problem("the store's disk is filling up", "free some disk space", largest)
