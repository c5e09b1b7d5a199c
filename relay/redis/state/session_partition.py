"""Reads and writes one partition of the persistent sessions in Redis.

A session's *holder* is the process that serves it and has it in memory. Each holder numbers its writes, and Redis
records the latest number. If that number goes back, Redis has lost writes, and the holder stores its sessions again.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from msgspec import msgpack
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.errors import RelayError
from relay.interfaces.records import OwnedSession, SessionChange, StoredSession
from relay.redis.client import RedisClient
from relay.redis.connection import Word
from relay.redis.state import session_scripts as scripts
from relay.redis.state.damage import decode_or_skip
from relay.redis.state.keyspace import Keyspace, report_to

ADOPTIONS_MAX: Final = 50
"""The number of sessions that one script adopts."""

log = Logger()

Device = tuple[str, str, str]
"""A realm, a user and a device name."""


class SessionHolder(Protocol):
    """Is notified of changes to the sessions that this process holds."""

    def adopt(self, session: StoredSession, /) -> None:
        """Start serving a session."""

    def lost(self, number: int) -> None:
        """Stop serving a session that another process has adopted or replaced."""

    def rewrite(self, number: int) -> None:
        """Store a session again in full."""


class SessionPartition:
    """One partition, as the process ``holder`` sees it. All coroutines raise ``RelayError``.

    Attributes:
        held: The numbers of the sessions that this process holds.
    """

    def __init__(
        self, client: RedisClient, names: str, number: int, holder: str, core: Callable[[], SessionHolder]
    ) -> None:
        self.tag = f"s{number}"
        self.held: set[int] = set()
        self._keyspace = Keyspace(client, names, self.tag)
        self._holder = holder
        self._core = core
        self._last_write_sent = 0
        self._last_write_confirmed = 0
        self._has_unknown_write = False
        self._adopting: set[int] = set()
        self._interrupted_adoptions: set[int] = set()
        """The sessions that this process may have become the holder of without receiving them."""

    @property
    def is_in_use(self) -> bool:
        """Whether this process may hold any of the partition's sessions."""
        return bool(self.held or self._interrupted_adoptions)

    def get_primary(self) -> str:
        """Return the replication ID of the partition's server."""
        return self._keyspace.primary

    async def write(self, changes: Sequence[SessionChange]) -> None:
        """Store changes atomically."""
        blobs: dict[bytes, int] = {}
        rows = msgpack.encode([_encode_change(change, blobs) for change in changes])
        lost, rejected = await self._run_write(scripts.CHANGE, rows, *blobs, durable=True)

        self.held.difference_update(change.number for change in changes if change.ended)
        self._report_lost(lost)
        if rejected:
            raise self._keyspace.report_full()

    async def find(self, device: Device) -> OwnedSession | None:
        """Look up the session of a device."""
        reply = await self._keyspace.run(scripts.FIND, self._holder, device_name(device))
        if reply is None:
            return None
        number, holder, owner = reply
        names = decode_or_skip("a stored session", _decode_owner, owner)
        if names is None:
            return None  # The device starts a new session, which replaces this one.
        dialect, *_ = names
        return OwnedSession(int(number), holder.decode(), dialect)

    async def poll(self) -> set[str]:
        """Notice lost sessions and lost writes, and return the holders of the partition's sessions."""
        if self._interrupted_adoptions:
            await self.adopt(self._holder, list(self._interrupted_adoptions))

        lost: list[bytes] = []
        while True:
            last_write, lost, holders = await self._keyspace.run(scripts.POLL, self._holder, *lost)
            self._report_lost(lost)
            if not lost:
                self._check_last_write(last_write)
                return {holder.decode() for holder in holders}

    async def adopt_some(self, holder: str) -> bool:
        """Adopt some of the sessions of ``holder``. Return False if it had none."""
        numbers = await self._keyspace.run(scripts.LIST_ORPHANS, self._holder, holder, ADOPTIONS_MAX)
        await self.adopt(holder, [int(number) for number in numbers])
        return bool(numbers)

    async def adopt(self, holder: str, numbers: Sequence[int]) -> None:
        """Adopt those of the given sessions that ``holder`` still holds."""
        # A login and the poller can want the same session at once, and the script would give it to both.
        wanted = set(numbers) - self._adopting
        if not wanted:
            return
        self._adopting |= wanted
        # If the reply is lost, Redis may already name this process as the holder, and no other would adopt them.
        self._interrupted_adoptions |= wanted
        try:
            (rows,) = await self._run_write(scripts.ADOPT, holder, *wanted)
        finally:
            self._adopting -= wanted
        self._interrupted_adoptions -= wanted

        for row in rows:
            session = decode_or_skip("a stored session", _decode_session, *row)
            if session is None:
                continue
            self.held.add(session.number)
            self._restore(session)

    def _restore(self, session: StoredSession) -> None:
        try:
            self._core().adopt(session)
        except Exception:  # noqa: BLE001 - one unreadable session must not affect the others
            log.failure("taking over the session of {device!r} of {user!r}", device=session.device, user=session.user)
            deletion = self.write([SessionChange(session.number, ended=True)])
            report_to(lambda error: None, Deferred.fromCoroutine(deletion))

    async def _run_write(self, script: str, *arguments: Word, durable: bool = False) -> Any:
        self._last_write_sent += 1
        number = self._last_write_sent
        try:
            previous, *results = await self._keyspace.run(script, self._holder, number, *arguments, durable=durable)
        except RelayError as error:
            # If this write was executed, it has overwritten the evidence of any loss before it.
            self._has_unknown_write = self._has_unknown_write or error.outcome == "unknown"
            raise
        self._check_last_write(previous, is_writable=durable)
        self._last_write_confirmed = number
        return results

    def _check_last_write(self, stored: int, is_writable: bool = False) -> None:
        if stored < self._last_write_confirmed or (self._has_unknown_write and is_writable):
            self._last_write_confirmed = stored
            self._has_unknown_write = False
            for number in list(self.held):
                self._core().rewrite(number)

    def _report_lost(self, numbers: Sequence[bytes]) -> None:
        for number in self.held.intersection(map(int, numbers)):
            self.held.remove(number)
            self._core().lost(number)


def device_name(device: Device) -> str:
    """Return the name under which a device's session is indexed."""
    realm, user, name = device
    return f"{realm}\0{len(user)}\0{user}{name}"


def _encode_change(change: SessionChange, blobs: dict[bytes, int]) -> tuple[object, ...]:
    """Return a row for the script ``CHANGE``, and add the binary values to which it refers to ``blobs``."""
    device = ""
    if change.owner is not None:
        _, realm, user, name = change.owner
        if name:
            device = device_name((realm, user, name))

    parts = {part: blobs.setdefault(value, len(blobs)) for part, value in change.parts.items()}
    messages = [(position, blobs.setdefault(frame, len(blobs))) for position, frame in change.messages]
    return (
        str(change.number),
        device,
        change.owner or (),
        parts,
        messages,
        change.done,
        str(change.ends_ms),
        change.ended,
    )


def _decode_owner(packed: bytes) -> tuple[str, str, str, str]:
    return msgpack.decode(packed, type=tuple[str, str, str, str])


def _decode_session(
    number: bytes, owner: bytes, ends_ms: bytes, fields: list[bytes], members: list[bytes]
) -> StoredSession:
    dialect, realm, user, device = _decode_owner(owner)
    parts = {name.decode(): value for name, value in zip(fields[::2], fields[1::2], strict=True)}
    messages = []
    for member in members:
        position, _, frame = member.partition(b" ")
        messages.append((int(position), frame))
    return StoredSession(int(number), dialect, realm, user, device, int(ends_ms), parts, messages)
