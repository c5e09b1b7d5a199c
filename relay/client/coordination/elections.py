"""Locks and leader elections, with fencing tokens.

A lock is an election whose leader holds it. Candidates take their turns in the order in which they joined. Each attempt
joins under a new random name, because the store would let a second candidate of the same name displace the first.
"""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import Final, NamedTuple

import msgspec

from relay.client.coordination.calls import StoreCalls
from relay.client.coordination.keys import Entries, Keys
from relay.client.coordination.leases import TTL_S, Lease
from relay.client.runtime import OneShotEvent
from relay.errors import BadName, Conflict, DeadlineExceeded, Full, Gone, NotFound, RelayError, Unavailable
from relay.wire.names import check_name

CANDIDATE_NAME_BYTES: Final = 8


class FencingToken(NamedTuple):
    """Orders the holders of a lock, or the leaders of an election: a later one has a greater token."""

    term: int
    index: int  # type: ignore[assignment]  # The protocol's name hides ``tuple.index``.


class Leader(msgspec.Struct, frozen=True):
    """The leader of an election, or the holder of a lock.

    Attributes:
        candidate: Its unique name in the election.
        value: The text with which it has joined.
    """

    candidate: str
    value: str
    token: FencingToken


class _LeaderRecord(msgspec.Struct):
    """The value of the key that names an election's leader."""

    candidate: str
    term: int
    index: int
    value: bytes = b""

    def to_leader(self) -> Leader:
        return Leader(self.candidate, self.value.decode(errors="replace"), FencingToken(self.term, self.index))


class _ElectionReply(msgspec.Struct):
    candidate: str
    value: str
    token: FencingToken | None

    def to_leader(self) -> Leader | None:
        return None if self.token is None else Leader(self.candidate, self.value, self.token)


class Election:
    """A leader election, as returned by ``Client.election``."""

    def __init__(self, calls: StoreCalls, name: str) -> None:
        check_name(name)
        if "/" in name:
            raise BadName(f"{name!r}: the name of a lock or election cannot contain '/'; use '.' instead")
        self.name = name
        self._calls = calls

    def campaign(self, value: str = "", *, ttl_s: float = TTL_S, wait_s: float = math.inf) -> Lock:
        """Return a lock whose ``async with`` block runs while this candidate is the leader.

        Args:
            value: A text that others see while it leads, such as its address.
            ttl_s: As for ``Client.lock``, like ``wait_s``.
        """
        return Lock(self, value, ttl_s, wait_s)

    async def leader(self) -> Leader | None:
        """Return the current leader, or None if there is no candidate."""
        reply = await self._calls.call_keys("election", {"election": self.name}, _ElectionReply)
        return reply.to_leader()

    async def observe(self, *, retry_for_s: float = math.inf) -> AsyncGenerator[Leader | None]:
        """Yield the current leader and then each new one, or None while there is none.

        Args:
            retry_for_s: As for ``Keys.watch``.
        """
        keys = Keys(self._calls)
        key = f"$election/{self.name}/duty"
        while True:
            entries = await self._read_leader(key, retry_for_s)
            yield entries[0].value.to_leader() if entries else None

            watch = keys.watch(key, _LeaderRecord, revision=entries.revision + 1, retry_for_s=retry_for_s)
            try:
                async for change in watch:
                    yield None if change.value is None else change.value.to_leader()
            except Gone:
                continue  # Only the current leader matters, so read it again.
            finally:
                watch.stop()
            return

    async def _read_leader(self, key: str, retry_for_s: float) -> Entries[_LeaderRecord]:
        runtime = self._calls.runtime
        deadline = runtime.now() + retry_for_s
        keys = Keys(self._calls.with_deadline(deadline))
        while True:
            try:
                return await keys.range(key, _LeaderRecord)
            except RelayError as error:
                if not self._calls.can_retry(error):
                    raise
                if runtime.now() >= deadline:
                    text = f"the leader could not be read within {retry_for_s:g} s (retry_for_s): {error}"
                    raise Unavailable(text) from error
                await self._calls.prepare_retry(error)


class Lock(Lease):
    """A lock or leadership that is held for as long as its ``async with`` block runs.

    Entering the block waits for this candidate's turn. If the lock is lost, the block is cancelled before another
    process can have it, and raises ``LeaseLost``. The lock is also a ``Lease``, so keys can be put with it.

    Attributes:
        leader: The last known holder, which is another process while this one waits.
    """

    def __init__(self, election: Election, value: str, ttl_s: float, wait_s: float) -> None:
        super().__init__(election._calls, ttl_s)
        self.leader: Leader | None = None
        self._subject = f"the lock {election.name!r}"
        self._election = election
        self._value = value
        self._wait_s = wait_s
        self._candidate = ""
        self._token: FencingToken | None = None
        self._wait_ended = OneShotEvent(self._calls.runtime)

    @property
    def token(self) -> FencingToken:
        """The fencing token, which is greater than that of every earlier holder."""
        if self._token is None:
            raise RuntimeError(f"{self._subject} has no token yet; read it inside the `async with` block")
        return self._token

    async def _acquire(self) -> None:
        """Wait for the lock. After losing its lease, a waiting candidate joins again at the back of the queue."""
        runtime = self._calls.runtime
        deadline = runtime.now() + self._wait_s
        while True:
            try:
                await self._join(self._calls.with_deadline(deadline))
                await self._wait_for_turn(deadline)
            except NotFound:
                pass  # The lease expired before the candidate had joined.
            except RelayError as error:
                if not self._calls.can_retry(error) or runtime.now() >= deadline:
                    raise
                await self._calls.prepare_retry(error)
                if isinstance(error, Full) and runtime.now() >= deadline:
                    raise  # A timeout would hide that the store has no room for the lock.
            else:
                if self._token is not None and self._is_valid():
                    return
            if runtime.now() >= deadline:
                raise DeadlineExceeded(f"{self._subject} was not acquired within {self._wait_s:g} s (wait_s)")
            await self._release()

    async def _join(self, calls: StoreCalls) -> None:
        self._token = None
        self._candidate = self._calls.runtime.random_bytes(CANDIDATE_NAME_BYTES).hex()
        self._wait_ended = OneShotEvent(self._calls.runtime)
        await self._grant(calls)

        arguments = {
            "election": self._election.name,
            "candidate": self._candidate,
            "lease": self.id,
            "value": self._value,
        }
        reply = await calls.call_keys("campaign", arguments, _ElectionReply)
        self._leader_changed(reply.to_leader())
        self._run_in_background(self._follow_leader())

    async def _wait_for_turn(self, deadline: float) -> None:
        """Wait until this candidate leads or has lost its place. Raises ``Conflict`` at ``deadline``."""
        if deadline < math.inf:
            self._background.append(self._calls.runtime.call_at(deadline, self._give_up))
        await self._wait_ended.wait()

    def _give_up(self) -> None:
        holder = self.leader.value if self.leader is not None and self.leader.value else "another process"
        self._end_wait(Conflict(f"{self._subject} is still held by {holder} after {self._wait_s:g} s (wait_s)"))

    async def _follow_leader(self) -> None:
        """Follow the election, both to learn of this candidate's turn and to notice at once if it is deposed."""
        while not self._loss:
            try:
                async with aclosing(self._election.observe(retry_for_s=math.inf)) as leaders:
                    async for leader in leaders:
                        self._leader_changed(leader)
                self._lose("the client was closed")
            except RelayError as error:
                if self._calls.can_retry(error):
                    await self._calls.prepare_retry(error)
                else:
                    super()._lose(f"it cannot be watched: {error}")
                    self._end_wait(error)

    def _leader_changed(self, leader: Leader | None) -> None:
        self.leader = leader
        if leader is not None and leader.candidate == self._candidate:
            self._token = leader.token
            self._end_wait()
        elif leader is None or self._token is not None:
            self._lose("its lease has ended, or it was removed from the election")

    def _lose(self, reason: str) -> None:
        super()._lose(reason)
        self._end_wait()

    def _end_wait(self, error: RelayError | None = None) -> None:
        # Twisted would resume the waiter at once, inside the background task that it then wants to cancel.
        runtime = self._calls.runtime
        self._background.append(runtime.call_at(runtime.now(), partial(self._wait_ended.fire, error)))
