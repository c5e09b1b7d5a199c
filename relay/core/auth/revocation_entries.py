"""The entries of the revocation list, as they are stored in its file and in the shared table.

There are three kinds::

    {"realm": "default", "token": "b7c1", "until": 1767225600}
    {"realm": "default", "user": "ann", "issued_before": 1766966405, "revoked_at": 1766966400.25}
    {"realm": "default", "bucket": 17, "packed": "..."}

The third, a *bucket*, holds the revocations of many users in 24 bytes each. A logout cannot be forgotten unless the
lifetime of the tokens is known, so this is how old ones stay in effect without filling the node's memory.

Two more things are stored as users, under names with a NUL character, which no real user has. They are a user's removal
from a channel (``Key.of_removal``), and the revocation of all tokens (``EVERYBODY``).

Two entries with the same key merge into one that refuses everything that either refused. Entries can therefore arrive
in any order, and any number of times.
"""

from __future__ import annotations

import struct
import zlib
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final, NamedTuple

import msgspec
from msgspec import structs

ALL_REALMS: Final = ""
EVERYBODY: Final = "\0"
"""The ``user`` of an entry that revokes the earlier tokens of all users."""
BUCKETS: Final = 2048
"""The number of buckets in a realm. It is part of the stored format."""
BUCKET_USERS_MAX: Final = 3000
"""The users in one bucket, whose row must stay within the key-value store's default ``value_bytes_max``."""

_DIGEST_BYTES: Final = 8
_RECORD: Final = struct.Struct(f"<{_DIGEST_BYTES}sdd")
"""A digest of the user's name, ``Revocation.cutoff`` and ``Revocation.revoked_at``."""


class Key(NamedTuple):
    """Identifies an entry. ``realm`` may be ``ALL_REALMS``, and exactly one of the other fields is set."""

    realm: str
    token: str = ""
    user: str = ""
    bucket: int = 0

    @classmethod
    def of_removal(cls, realm: str, user: str, channel: str) -> Key:
        """Return the key of the entry that revokes a user's subscription tokens for one channel."""
        return cls(realm, user=f"{user}\0{channel}")

    @property
    def user_and_channel(self) -> tuple[str, str]:
        """The real user, and the channel from which that user was removed, or "" for any other entry."""
        user, _, channel = self.user.partition("\0")
        return user, channel

    @property
    def row_name(self) -> str:
        """The name of the entry's row in the shared table."""
        name = f"{self.realm}\0{self.token}\0{self.user}"
        return f"{name}\0{self.bucket}" if self.bucket else name

    def bucket_key(self) -> Key:
        """Return the key of the bucket to which this user belongs."""
        return Key(self.realm, bucket=zlib.crc32(self.user.encode()) % BUCKETS + 1)


class Revocation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One entry. Times are in Unix seconds.

    Attributes:
        in_all_realms: Whether it applies in every realm. ``realm`` is then ``default``.
        issued_before, fraction_s: The two parts of ``cutoff``. Stored by relay 0.3: only the integer.
        revoked_at: The user's logins that began before this time are revoked, whatever their credential.
        until: When the entry can no longer matter, or 0 for never.
    """

    realm: str
    in_all_realms: bool = False
    token: str = ""
    user: str = ""
    issued_before: int = 0
    until: int = 0
    fraction_s: float | None = None
    revoked_at: float | None = None
    bucket: int = 0
    packed: bytes = b""

    @classmethod
    def of_user(cls, realm: str, user: str, cutoff: float, revoked_at: float | None = None) -> Revocation:
        """Return the revocation of the user's tokens that were issued before ``cutoff``."""
        return cls(
            realm=realm,
            user=user,
            issued_before=int(cutoff),
            fraction_s=cutoff % 1 or None,
            revoked_at=revoked_at,
        )

    @classmethod
    def of_bucket(cls, key: Key, users: Iterable[Revocation]) -> Revocation:
        """Return a bucket that holds the revocations of ``users``."""
        packed = b"".join(_RECORD.pack(_digest(entry.user), entry.cutoff, entry.revoked_at or 0) for entry in users)
        return cls(
            realm=key.realm or "default",
            in_all_realms=key.realm == ALL_REALMS,
            bucket=key.bucket,
            packed=_merge_records(packed),
        )

    @property
    def key(self) -> Key:
        """What the entry is about."""
        return Key(ALL_REALMS if self.in_all_realms else self.realm, self.token, self.user, self.bucket)

    @property
    def cutoff(self) -> float:
        """The exact time before which the user's tokens are revoked."""
        return self.issued_before + (self.fraction_s or 0)

    @property
    def packed_count(self) -> int:
        """The number of users in a bucket."""
        return len(self.packed) // _RECORD.size

    def merged_with(self, other: Revocation | None) -> Revocation:
        """Return an entry that refuses whatever this one or ``other``, which has the same key, refuses."""
        if other is None or other == self:
            return self
        return structs.replace(
            self if self.cutoff >= other.cutoff else other,
            until=max(self.until, other.until) if self.until and other.until else 0,
            revoked_at=max(self.revoked_at or 0, other.revoked_at or 0) or None,
            packed=_merge_records(self.packed + other.packed),
        )

    def with_cutoff(self, cutoff: float) -> Revocation:
        """Return this revocation of a user with another ``cutoff``."""
        return structs.replace(self, issued_before=int(cutoff), fraction_s=cutoff % 1 or None)

    def unpack(self, user: str) -> Revocation | None:
        """Return the revocation of ``user`` in this bucket, or None."""
        digest = _digest(user)
        offset = self.packed.find(digest)
        while offset > 0 and offset % _RECORD.size:
            offset = self.packed.find(digest, offset + 1)
        if offset < 0:
            return None
        _, cutoff, revoked_at = _RECORD.unpack_from(self.packed, offset)
        return Revocation.of_user(self.realm, user, cutoff, revoked_at=revoked_at or None)

    def is_packed_in(self, bucket: Revocation | None) -> bool:
        """Return whether ``bucket`` refuses everything that this revocation of a user does."""
        packed = None if bucket is None else bucket.unpack(self.user)
        if packed is None:
            return False
        return packed.cutoff >= self.cutoff and (packed.revoked_at or 0) >= (self.revoked_at or 0)

    def __post_init__(self) -> None:
        if len(self.packed) % _RECORD.size:
            raise ValueError("the last packed record is incomplete")


decode_revocation: Final = msgspec.json.Decoder(Revocation).decode


def _digest(user: str) -> bytes:
    return blake2b(user.encode(), digest_size=_DIGEST_BYTES).digest()


def _merge_records(packed: bytes) -> bytes:
    """Keep the latest times of each user. The records are sorted, so that equal buckets have equal bytes."""
    latest: dict[bytes, tuple[float, float]] = {}
    for digest, cutoff, revoked_at in _RECORD.iter_unpack(packed):
        other_cutoff, other_revoked_at = latest.get(digest, (0, 0))
        latest[digest] = max(cutoff, other_cutoff), max(revoked_at, other_revoked_at)
    return b"".join(_RECORD.pack(digest, *times) for digest, times in sorted(latest.items()))
