"""Packs consecutive small publications into one row, because SQLite's cost is mostly per row.

All publications in one row of the ``publications`` table have the same channel, ``at_ms`` and ``expires_ms``. Three
other columns describe the row's publications:

- ``offset`` is the offset of the last publication in the row.
- ``more`` is the number of publications in the row, minus one.
- ``frame`` starts with the size of every frame (encoded publication) except the last, each as a little-endian u32.
  The frames themselves follow, oldest first.

A row with one publication therefore holds just its frame, as every row did before schema version 6.

A *run* is a series of consecutive publications on one channel that are appended together. Only runs are packed.

A run is packed if its frames have up to 1 KiB on average. Runs with the same channel, millisecond and transaction share
a row, up to 16 KiB. A row that would fill its page badly is divided, and trimming shortens a row when a retention limit
falls inside it.
"""

from __future__ import annotations

import math
import sqlite3
import struct
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Final

from relay.store.sqlite.checksums import ChecksumMismatch

FRAME_BYTES_MAX: Final = 1024
"""If the average frame in a run exceeds this size, each frame gets its own row, because packing would save little."""
ROW_BYTES_MAX: Final = 16_384
"""The size up to which consecutive runs are merged into one row.

Rows must stay small, because reading one publication means reading and verifying its whole row.
"""
SIZE_BYTES: Final = 4
THIRD_PAGE_BYTES: Final = 1300
FULL_PAGE_BYTES: Final = 3300
"""A row whose size is between ``THIRD_PAGE_BYTES`` and this value is split into smaller rows.

Only one or two rows in that size range fit in a 4 KiB page, which could leave up to half of the page unused. Smaller
rows fit at least three to a page, and a larger row fills most of a page by itself.
"""

FRAME_COUNT_SQL: Final = "(more + 1)"
FRAME_BYTES_SQL: Final = f"(length(frame) - {SIZE_BYTES} * more)"
"""An SQL expression for the total size of the frames in a row.

``FRAME_COUNT_SQL`` is the expression for their number.
"""


def frames_per_row(count: int, size: int) -> int:
    """Return how many of ``count`` frames, with a total of ``size`` bytes, to put in each row."""
    size += SIZE_BYTES * count
    rows = math.ceil(size / THIRD_PAGE_BYTES) if size < FULL_PAGE_BYTES else 1
    return math.ceil(count / rows)


def pack(frames: Sequence[bytes]) -> bytes:
    """Return the ``frame`` column of a row with these frames."""
    sizes = struct.pack(f"<{len(frames) - 1}I", *map(len, frames[:-1]))
    return b"".join((sizes, *frames))


def unpack(packed: bytes, more: int) -> list[bytes]:
    """Return the frames of a row, given its ``frame`` and ``more`` columns.

    Raises ``ChecksumMismatch`` if ``packed`` is too short to hold ``more`` sizes.
    """
    if not more:
        return [packed]
    try:
        sizes = struct.unpack_from(f"<{more}I", packed)
    except struct.error, TypeError:
        raise ChecksumMismatch("a row of publications") from None
    starts = accumulate(sizes, initial=SIZE_BYTES * more)
    return [packed[start:end] for start, end in pairwise((*starts, len(packed)))]


def read_as_packed(connection: sqlite3.Connection) -> None:
    """Let this connection query the column ``more`` in a file of an older schema, without changing the file."""
    if not connection.execute("SELECT 1 FROM pragma_table_info('publications') WHERE name = 'more'").fetchone():
        connection.execute("CREATE TEMP VIEW publications AS SELECT *, 0 AS more FROM main.publications")
