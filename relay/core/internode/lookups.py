"""The shared table in which the processes of some deployments look users and channels up."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from hashlib import blake2b
from struct import Struct
from typing import Any, Final, NamedTuple, Protocol

import attrs
from twisted.internet.defer import Deferred

NameKey = tuple[int, str, str]
"""The kind (user, channel or session), realm and name."""

PROCESS_ID_BYTES: Final = 8
ENTRY: Final = Struct(f"{PROCESS_ID_BYTES}sB")
"""A process's ID, and its flags for one name."""

ForwardedRow = tuple[NameKey | None, int, bytes]
"""A name or None, the bits of the peers that are receivers whatever the table says, and the records for them."""


class LinkedPeer(NamedTuple):
    """A peer's number on the links, its ID in the table, and its bit in the masks of this process."""

    node: int
    process: bytes
    bit: int


def process_id_of(session_prefix: str) -> bytes:
    """Return the ID under which one run of a process lists its names."""
    return blake2b(session_prefix.encode(), digest_size=PROCESS_ID_BYTES).digest()


def anonymous_user(device: str) -> str:
    """Return the user name under which a device without a user is listed."""
    return f"\0{device}"


@attrs.define
class Listings:
    """The results of one access to the table.

    Attributes:
        entries: Each name's concatenated ``ENTRY`` structures, from before any write. Failed names are missing.
        doubtful: The names whose entries may be incomplete, because the table has recently lost data.
        written_at_us: The table's time at which each name was written.
    """

    entries: dict[NameKey, bytes | None] = attrs.Factory(dict)
    doubtful: set[NameKey] = attrs.Factory(set)
    written_at_us: dict[NameKey, int] = attrs.Factory(dict)

    def is_certain(self, key: NameKey) -> bool:
        """Return whether all entries of a name are known."""
        return key in self.entries and key not in self.doubtful


class SharedNameTable(Protocol):
    """Records which processes have each user and channel."""

    @property
    def has_all_names(self) -> bool:
        """Whether no write of this process is known to have failed or been lost."""

    def access(
        self, writes: Mapping[NameKey, int], reads: Collection[NameKey], results: Listings
    ) -> list[Deferred[Any]]:
        """Write this process's flags and read names. ``results`` is complete when all the Deferreds have fired."""

    def forward(
        self, peers: Sequence[LinkedPeer], flag: int, frame_start: bytes, rows: Sequence[ForwardedRow]
    ) -> Deferred[Sequence[int] | None] | None:
        """Send each of ``peers`` one frame with the rows for whose names it has ``flag``, after all earlier frames.

        Returns:
            None if the table cannot do that now. Otherwise, a Deferred that fires with the bits of each row's
            receivers, or with None if those are not known.
        """

    def scan(self, kind: int) -> AsyncIterator[list[NameKey]]:
        """Yield all names of one kind, in pages. Raises ``RelayError``."""
