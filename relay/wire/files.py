"""How a file travels: the same four calls to another client (``file.…``) and to a node's store (``$files.…``).

::

    offer {name, size, root} ─▶ {transfer, have, window}      again after every break
    data  head · bytes       ─▶ window                        several at once, those of one chunk in order
    done  transfer           ─▶                               when the file is on the disk under its name
    cancel transfer          ─▶                               what has come is deleted

A file is cut into chunks of 1 MiB, each with its SHA-256; ``root`` is the SHA-256 of these, one behind the other. The
head of a piece: transfer 8 bytes · chunk u32 · offset in the chunk u32 · the chunk's hash 32 bytes.
"""

from __future__ import annotations

import re
import unicodedata
from struct import Struct
from typing import Annotated, Final, NamedTuple

import msgspec
from msgspec import Meta

from relay.errors import BadBody, BadName

PEER: Final = "file"
STORE: Final = "$files"
CHUNK_BYTES: Final = 1_048_576
HASH_BYTES: Final = 32
PIECE_BYTES: Final = 262_144
WINDOW_BYTES: Final = 3 * PIECE_BYTES
"""Under way through a node, which by default keeps 1 MiB for a receiver."""
SIZE_MAX: Final = 2**40
NAME_BYTES_MAX: Final = 200
"""Leaves room for the ending of a partial file."""
HASHES_MAX: Final = 4096
"""In one answer of the store."""
HEAD: Final = Struct(f"!8sII{HASH_BYTES}s")

_RESERVED: Final = re.compile(r"(con|prn|aux|nul|com[0-9¹²³]|lpt[0-9¹²³]) *(\..*)?", re.IGNORECASE | re.DOTALL)
_REORDERING: Final = frozenset("\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")

Size = Annotated[int, Meta(ge=0, le=SIZE_MAX)]
Root = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Transfer = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """A file. For the store: whom it is ``to``, and for how long it is kept; 0: as long as the node does."""

    name: str
    size: Size
    root: Root
    to: Annotated[str, Meta(max_length=255)] = ""
    keep_s: Annotated[float, Meta(ge=0)] = 0.0


class OfferAccepted(msgspec.Struct, frozen=True):
    """``have``: a bit for each chunk that is there, the lowest of the first byte first. ``window``: bytes that may be
    under way. ``whole``: the file is there already. ``session``: of a client that accepts."""

    transfer: Transfer
    have: bytes
    window: Annotated[int, Meta(gt=0)]
    whole: bool = False
    session: str = ""


class StoredFileInfo(msgspec.Struct, frozen=True):
    """A file in a node's store. ``path``: for a download over HTTP without a token."""

    id: str
    name: str
    size: Size
    root: Root
    sender: str
    to: str
    expires_at_ms: int
    path: str


class ChunkPart(NamedTuple):
    """Some bytes of a chunk; ``digest`` is None where the sender gives none."""

    transfer: str
    chunk: int
    offset: int
    digest: bytes | None
    data: bytes | memoryview


def chunks_of(size: int) -> int:
    """How many a file has."""
    return -(-size // CHUNK_BYTES)


def chunk_bytes(size: int, chunk: int) -> int:
    """How long one of a file's chunks is."""
    return min(CHUNK_BYTES, size - chunk * CHUNK_BYTES)


def write_piece(piece: ChunkPart) -> bytes:
    """The body of ``data``."""
    return HEAD.pack(bytes.fromhex(piece.transfer), piece.chunk, piece.offset, piece.digest) + piece.data


def read_piece(body: bytes) -> ChunkPart:
    """The opposite. Raises ``BadBody``."""
    if len(body) <= HEAD.size:
        raise BadBody(f"a piece of a file has a head of {HEAD.size} bytes, and data")
    transfer, chunk, offset, digest = HEAD.unpack_from(body)
    return ChunkPart(transfer.hex(), chunk, offset, digest, memoryview(body)[HEAD.size :])


def check_file_name(name: str) -> None:
    """Raises ``BadName`` unless it is a plain file's name on every system, which shows as what it is."""
    if "/" in name or "\\" in name or ":" in name or name in ("", ".."):
        why = "a name without folders, drives or `..` is expected"
    elif name.startswith((".", "-", " ")) or name.endswith((".", " ")):
        why = "it may not begin with `.`, `-` or a space, nor end with `.` or a space"
    elif any(each in _REORDERING or unicodedata.category(each) in ("Cc", "Cs", "Zl", "Zp") for each in name):
        why = "it has control characters"
    elif len(name.encode()) > NAME_BYTES_MAX:
        why = f"it is longer than {NAME_BYTES_MAX} bytes"
    elif _RESERVED.fullmatch(name):
        why = "Windows has a device of that name"
    else:
        return
    raise BadName(f"the file's name {name[:NAME_BYTES_MAX]!r} is refused: {why}; send it under another name")


# Former names, kept for compatibility.
Accepted = OfferAccepted
Piece = ChunkPart
Stored = StoredFileInfo
