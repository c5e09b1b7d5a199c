"""The messages of the file transfer protocol.

The sender makes the four remote procedure calls shown below. Their names start with ``file.`` if the receiver is
another client, and with ``$files.`` if it is a node's file store.

::

    offer {name, size, root} ─▶ {transfer, have, window}      repeated after every interruption
    data  header · bytes     ─▶ window                        concurrent, but in order within a chunk
    done  transfer           ─▶                               returns once the file is on disk under its name
    cancel transfer          ─▶                               deletes the data received so far

A file is split into 1 MiB chunks, each with a SHA-256 hash. ``root`` is the SHA-256 of the concatenated hashes. Each
``data`` call carries one *piece* of a chunk. The piece's header contains the transfer ID (8 bytes), the chunk number
(u32), the offset within the chunk (u32) and the chunk's hash (32 bytes).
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
"""The number of bytes that may be in flight when a transfer passes through a node.

It must fit in the node's buffer for the receiver, which holds 1 MiB by default.
"""
SIZE_MAX: Final = 2**40
NAME_BYTES_MAX: Final = 200
"""The maximum length of a file name. It leaves space for the suffix that marks a partial file."""
HASHES_MAX: Final = 4096
"""The maximum number of chunk hashes in one reply from the store."""
HEAD: Final = Struct(f"!8sII{HASH_BYTES}s")

_WINDOWS_DEVICE_NAME: Final = re.compile(
    r"(con|prn|aux|nul|com[0-9¹²³]|lpt[0-9¹²³]) *(\..*)?", re.IGNORECASE | re.DOTALL
)
_BIDI_CONTROLS: Final = frozenset("\u061c\u200e\u200f\u202a\u202b\u202c\u202d\u202e\u2066\u2067\u2068\u2069")
_EXTENSION_CHARS_MAX: Final = 10

Size = Annotated[int, Meta(ge=0, le=SIZE_MAX)]
Root = Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
Transfer = Annotated[str, Meta(pattern=r"^[0-9a-f]{16}\Z")]


class Offer(msgspec.Struct, frozen=True, omit_defaults=True):
    """Offers a file for transfer.

    For uploads to a node's store, ``to`` names the recipient, and ``keep_s`` is how long to keep the file. A ``keep_s``
    of 0 selects the node's default.
    """

    name: str
    size: Size
    root: Root
    to: Annotated[str, Meta(max_length=255)] = ""
    keep_s: Annotated[float, Meta(ge=0)] = 0.0


class OfferAccepted(msgspec.Struct, frozen=True):
    """The reply that accepts an offer.

    Attributes:
        have: A bitmap of the chunks already received, starting at the lowest bit of the first byte.
        window: How many bytes may be in flight.
        whole: Whether the receiver already has the complete file.
        session: The session of the accepting client.
    """

    transfer: Transfer
    have: bytes
    window: Annotated[int, Meta(gt=0)]
    whole: bool = False
    session: str = ""


class StoredFileInfo(msgspec.Struct, frozen=True):
    """A file in a node's store. ``path`` is a URL path from which it can be downloaded without a token."""

    id: str
    name: str
    size: Size
    root: Root
    sender: str
    to: str
    expires_at_ms: int
    path: str


class ChunkPart(NamedTuple):
    """A piece of a chunk. ``digest`` is the chunk's hash, or None if the sender provides none."""

    transfer: str
    chunk: int
    offset: int
    digest: bytes | None
    data: bytes | memoryview


def chunks_of(size: int) -> int:
    """Return the number of chunks in a file of ``size`` bytes."""
    return -(-size // CHUNK_BYTES)


def chunk_bytes(size: int, chunk: int) -> int:
    """Return the length of chunk number ``chunk`` in a file of ``size`` bytes."""
    return min(CHUNK_BYTES, size - chunk * CHUNK_BYTES)


def write_piece(piece: ChunkPart) -> bytes:
    """Encode the body of a ``data`` call."""
    return HEAD.pack(bytes.fromhex(piece.transfer), piece.chunk, piece.offset, piece.digest) + piece.data


def read_piece(body: bytes) -> ChunkPart:
    """Decode the body of a ``data`` call. Raises ``BadBody``."""
    if len(body) <= HEAD.size:
        raise BadBody(f"a file piece must have a {HEAD.size}-byte header followed by data")
    transfer, chunk, offset, digest = HEAD.unpack_from(body)
    return ChunkPart(transfer.hex(), chunk, offset, digest, memoryview(body)[HEAD.size :])


def check_file_name(name: str) -> None:
    """Raise ``BadName`` unless ``name`` is a safe file name.

    A safe name is valid on every platform, and has no characters that could make it look like a different name.
    """
    if "/" in name or "\\" in name or ":" in name or name in ("", ".."):
        reason = "it must not contain a directory, a drive or `..`"
    elif name.startswith((".", "-", " ")) or name.endswith((".", " ")):
        reason = "it may not begin with `.`, `-` or a space, nor end with `.` or a space"
    elif any(map(_is_control, name)):
        reason = "it has control characters"
    elif len(name.encode()) > NAME_BYTES_MAX:
        reason = f"it is longer than {NAME_BYTES_MAX} bytes"
    elif _WINDOWS_DEVICE_NAME.fullmatch(name):
        reason = "it is a reserved device name on Windows"
    else:
        return
    raise BadName(f"the file's name {name[:NAME_BYTES_MAX]!r} is refused: {reason}; send it under another name")


def safe_file_name(name: str) -> str:
    """Return a name that is as close to ``name`` as ``check_file_name`` allows."""
    name = re.split(r"[/\\]", name)[-1].replace(":", "-")
    name = "".join(character for character in name if not _is_control(character))
    name = name.lstrip(".- ").rstrip(". ")
    if _WINDOWS_DEVICE_NAME.fullmatch(name):
        name = "_" + name

    if len(name.encode()) > NAME_BYTES_MAX:
        stem, dot, extension = name.rpartition(".")
        suffix = dot + extension if stem and len(extension) <= _EXTENSION_CHARS_MAX else ""
        stem_bytes_max = NAME_BYTES_MAX - len(suffix.encode())
        truncated = name.encode()[:stem_bytes_max].decode(errors="ignore")
        return safe_file_name(truncated.rstrip(". ") + suffix)
    return name or "file"


def _is_control(character: str) -> bool:
    return character in _BIDI_CONTROLS or unicodedata.category(character) in ("Cc", "Cs", "Zl", "Zp")
