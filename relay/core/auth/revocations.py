"""The list of tokens that were revoked before their expiry.

    by ID      (realm, token ID)     applies until the token expires, or forever if its expiry is unknown
    by user    (realm, user)         applies to tokens issued before a given time, and to those with no issue time

Revocations are stored as JSON lines in the data directory and loaded at start-up::

    {"realm": "default", "token": "b7c1", "until": 1767225600}
    {"realm": "default", "user": "ann", "issued_before": 1766966400}

A revocation takes effect immediately and is confirmed once it is on disk. Expired entries are removed at the next
start-up. A cluster node postpones that until it knows the cluster's time, because its own clock may be wrong.

A *logout* is a revocation by user that the application makes routinely. The expiry of its tokens is unknown, so it is
kept for as long as there is space. When the list is full, the oldest logouts are evicted.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Protocol

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.errors import ConfigError, Full, LimitExceeded, RelayError, Unauthenticated, Unavailable
from relay.interfaces.cluster import ISharedTables
from relay.util import platforms
from relay.util.atomic_write import atomic_write, sync_directory

FILE: Final = "revoked.jsonl"
TABLE: Final = "revoked"
"""The name of the cluster-wide table of revocations."""
REPLICATE_S: Final = 2.0
"""How long a request waits for a majority to store its revocation. This is shorter than the request's deadline."""
EVICTION_SHARE: Final = 0.001
"""The share of a full list that is evicted at once, so that not every logout has to search it."""

log = Logger()


class Revocable(Protocol):
    """The attributes of an ``Identity`` that decide whether it is revoked."""

    @property
    def realm(self) -> str: ...

    @property
    def token_id(self) -> str: ...

    @property
    def owner(self) -> str: ...

    @property
    def issued_at(self) -> float | None: ...


class Revocation(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One line of the revocation file. Times are in Unix seconds, and an ``until`` of 0 means forever."""

    realm: str
    token: str = ""
    user: str = ""
    issued_before: int = 0
    until: int = 0
    fraction_s: float | None = None
    """The fractional part of ``issued_before``, which earlier versions read as an integer."""
    is_logout: bool = False
    is_evicted: bool = False
    """Marks a line of the file that cancels an earlier logout."""

    @classmethod
    def of_user(cls, realm: str, user: str, cutoff: float, is_logout: bool = False) -> Revocation:
        """Return the revocation of the user's tokens that were issued before the Unix time ``cutoff``."""
        return cls(
            realm=realm, user=user, issued_before=int(cutoff), fraction_s=cutoff % 1 or None, is_logout=is_logout
        )

    @property
    def cutoff(self) -> float:
        """The exact time before which the user's tokens are revoked."""
        return self.issued_before + (self.fraction_s or 0)

    @property
    def row_name(self) -> str:
        """The name of its row in the cluster-wide table."""
        return f"{self.realm}\0{self.token}\0{self.user}"


_LINE_DECODER: Final = msgspec.json.Decoder(Revocation)


class Revocations:
    """Stores revocations and checks identities against them.

    Args:
        in_thread: Runs a blocking function in another thread.
        writes: False if another process is responsible for writing the file.
        time_trusted: Returns whether ``unix_time`` can be trusted. Until it can, no revocation counts as expired.

    Raises:
        ConfigError: If the file cannot be read.
    """

    def __init__(
        self,
        directory: Path,
        unix_time: Callable[[], float],
        in_thread: Callable[..., Awaitable[Any]],
        writes: bool = True,
        time_trusted: Callable[[], bool] = lambda: True,
    ) -> None:
        self._file = directory / FILE
        self._unix_time = unix_time
        self._in_thread = in_thread
        self._is_writer = writes
        self._is_time_trusted = time_trusted
        self._cleanup_postponed = not time_trusted()
        self._token_expiries: dict[tuple[str, str], int] = {}
        self._user_cutoffs: dict[tuple[str, str], float] = {}
        self._logouts: set[tuple[str, str]] = set()
        """The keys of ``_user_cutoffs`` that may be evicted."""
        self._read()

    def __len__(self) -> int:
        return len(self._token_expiries) + len(self._user_cutoffs)

    def __iter__(self) -> Iterator[Revocation]:
        for (realm, token), until in self._token_expiries.items():
            yield Revocation(realm=realm, token=token, until=until)
        for (realm, user), cutoff in self._user_cutoffs.items():
            yield Revocation.of_user(realm, user, cutoff, is_logout=(realm, user) in self._logouts)

    @property
    def awaits_time(self) -> bool:
        """Whether this process has to wait for the cluster's time before it can remove expired revocations.

        It is False in a worker that does not write the file, because such a worker never learns the cluster's time.
        """
        return self._is_writer and not self._is_time_trusted()

    def has_expired(self, until: int) -> bool:
        """Return whether a revocation that lasts until the Unix time ``until`` is known to have expired."""
        return bool(until) and until <= self._unix_time() and self._is_time_trusted()

    def poll(self) -> None:
        """Remove expired revocations from memory and from the file, if that was postponed and is now possible."""
        if not self._cleanup_postponed or not self._is_time_trusted():
            return

        self._cleanup_postponed = False
        count_before = len(self)
        self._remove_expired()
        if self._is_writer and len(self) < count_before:
            # A concurrent append is not lost: ``add`` applies a revocation first, so the new file includes it.
            try:
                self._rewrite()
            except ConfigError as error:
                log.warn("expired revocations could not be removed from the file: {error}", error=str(error))

    def check(self, identity: Revocable) -> None:
        """Raise ``Unauthenticated`` if the identity's token has been revoked."""
        # Fast path: nothing has been revoked.
        if not self._token_expiries and not self._user_cutoffs:
            return

        until = self._token_expiries.get((identity.realm, identity.token_id)) if identity.token_id else None
        if until is not None and not self.has_expired(until):
            raise Unauthenticated("the token was revoked")

        issued_at = identity.issued_at
        if issued_at is not None and issued_at < self._user_cutoffs.get((identity.realm, identity.owner), 0):
            raise Unauthenticated("the user's tokens were revoked; a new one is needed")

    def has(self, revocation: Revocation) -> bool:
        """Return whether this revocation is already recorded."""
        if revocation.token:
            until = self._token_expiries.get((revocation.realm, revocation.token))
            return until is not None and _later_expiry(until, revocation.until) == until
        key = (revocation.realm, revocation.user)
        if key in self._logouts and not revocation.is_logout:
            return False
        return self._user_cutoffs.get(key, 0) >= revocation.cutoff

    def is_permanent(self, realm: str, user: str) -> bool:
        """Return whether the user has a revocation that must not be evicted, even after a later logout."""
        key = (realm, user)
        return key in self._user_cutoffs and key not in self._logouts

    async def add(
        self,
        revocation: Revocation,
        count_max: int,
        logout_s_min: float = math.inf,
        shared: ISharedTables | None = None,
    ) -> None:
        """Apply a revocation and write it to disk.

        Args:
            logout_s_min: The age from which logouts may be evicted to make space.
            shared: The cluster's tables, from which evicted logouts are deleted too.

        Raises:
            LimitExceeded: If there are already ``count_max`` revocations.
            Unavailable: If the file cannot be written. The revocation still applies until the node stops.
        """
        # A worker that never learns the cluster's time has only its own clock with which to make space.
        if len(self) >= count_max and not self.awaits_time:
            self._remove_expired()
        replaces_entry = (revocation.realm, revocation.user) in self._user_cutoffs
        evicted = []
        if len(self) >= count_max and not replaces_entry:
            if not self.awaits_time:
                evicted = self._evict_logouts(math.ceil(count_max * EVICTION_SHARE), logout_s_min, shared)
            if not evicted:
                raise LimitExceeded(f"{count_max} revocations are stored, which is the limit (auth.revocations_max)")

        self._apply(revocation)
        if not self._is_writer:
            return
        lines = b"\n".join(map(msgspec.json.encode, [*evicted, revocation]))
        try:
            await self._in_thread(_append, self._file, lines)
        except OSError as error:
            text = f"revoked until the node stops, but {self._file} cannot be written: {error.strerror}"
            raise Unavailable(text, outcome="unknown") from None

    def _evict_logouts(self, count: int, age_s_min: float, shared: ISharedTables | None) -> list[Revocation]:
        """Remove up to ``count`` of the oldest logouts, and return the lines that record this in the file."""
        evicted = []
        for realm, user in heapq.nsmallest(count, self._logouts, key=self._user_cutoffs.__getitem__):
            logout = Revocation.of_user(realm, user, self._user_cutoffs[realm, user])
            if self._unix_time() - logout.cutoff < age_s_min:
                break

            eviction = msgspec.structs.replace(logout, is_evicted=True)
            self._apply(eviction)
            evicted.append(eviction)
            if shared is not None:
                with suppress(Full):  # A remaining row is loaded at the next start-up, and evicted again.
                    shared.want(TABLE, logout.row_name, None)
        return evicted

    def _apply(self, revocation: Revocation) -> None:
        if revocation.token:
            key = (revocation.realm, revocation.token)
            self._token_expiries[key] = _later_expiry(self._token_expiries.get(key, revocation.until), revocation.until)
            return

        key = (revocation.realm, revocation.user)
        if revocation.is_evicted:
            # Threads append to the file in any order, so a newer logout may have been read already.
            if key in self._logouts and self._user_cutoffs[key] == revocation.cutoff:
                self._logouts.remove(key)
                del self._user_cutoffs[key]
            return

        if not revocation.is_logout:
            self._logouts.discard(key)
        elif key not in self._user_cutoffs:
            self._logouts.add(key)
        self._user_cutoffs[key] = max(self._user_cutoffs.get(key, 0), revocation.cutoff)

    def _remove_expired(self) -> None:
        now = self._unix_time()
        self._token_expiries = {key: until for key, until in self._token_expiries.items() if not until or now < until}

    def _read(self) -> None:
        """Load the file, and rewrite it if it contains expired, duplicate or malformed lines."""
        try:
            data = self._file.read_bytes() if self._file.exists() else b""
        except OSError as error:
            raise ConfigError(f"{self._file}: {error.strerror}") from None

        lines = data.splitlines()
        for number, line in enumerate(lines, 1):
            if not line:
                continue
            try:
                self._apply(_LINE_DECODER.decode(line))
            except (msgspec.DecodeError, UnicodeDecodeError):
                # A crash during a write can leave a partial line. That revocation was never confirmed.
                log.warn("{file}:{number}: not a revocation; the line is ignored", file=str(self._file), number=number)

        if not self._cleanup_postponed:
            self._remove_expired()
        stored_count = sum(1 for line in lines if line)
        if self._is_writer and len(self) < stored_count:
            self._rewrite()

    def _rewrite(self) -> None:
        try:
            atomic_write(self._file, b"".join(msgspec.json.encode(revocation) + b"\n" for revocation in self))
        except OSError as error:
            raise ConfigError(f"{error.filename or self._file}: {error.strerror}") from None


async def replicate(shared: ISharedTables, revocation: Revocation, clock: IReactorTime) -> None:
    """Store a revocation that already applies on this node in the cluster-wide table.

    Raises:
        Unavailable: If no majority confirms it in time. It is then retried in the background until one does.
    """
    row = TABLE, revocation.row_name, msgspec.json.encode(revocation)

    async def put() -> None:
        await shared.put(*row)

    try:
        await Deferred.fromCoroutine(put()).addTimeout(REPLICATE_S, clock)
    except CancelledError:
        shared.want(*row)
        raise
    except (RelayError, DeferredTimeout):
        shared.want(*row)
        raise Unavailable(
            "revoked on this node, but no majority has confirmed it; the other nodes apply it when they can be reached",
            outcome="unknown",
        ) from None


def _later_expiry(first: int, second: int) -> int:
    """Return the later of two ``until`` values, so that revoking a token again never shortens its revocation."""
    return max(first, second) if first and second else 0


def _append(file: Path, lines: bytes) -> None:
    """Append to ``file`` and sync it. The leading newline isolates any partial line left by a full disk."""
    is_new = not file.exists()
    with file.open("ab") as out:
        out.write(b"\n" + lines + b"\n")
        out.flush()
        platforms.sync_file(out.fileno())
    if is_new:
        sync_directory(file.parent)
