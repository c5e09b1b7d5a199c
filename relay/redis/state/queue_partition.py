"""Gives one process at a time exclusive access to a partition of the queues.

The queue engine keeps part of each queue in memory, which is correct only while it knows of every change. The owner
therefore stores a random token in the partition, and counts its writes both here and in Redis. Every script compares
the token and the count. A mismatch reveals a new owner, a write that did not arrive, or a failover that lost writes.

After any failure, the partition is released. The engine then discards what it has in memory, and whichever process
acquires the partition next reads it afresh.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from relay.errors import Unavailable
from relay.interfaces.records import QueueState
from relay.interfaces.space import Owner
from relay.redis.client import RedisClient
from relay.redis.connection import Word
from relay.redis.memory import ServerMemory
from relay.redis.state import queue_scripts
from relay.redis.state.keyspace import Keyspace

TOKEN_BYTES: Final = 8
FENCED: Final = "redis: FENCED "
"""The start of the error message when the token or the count does not match."""


class QueuePartition:
    """One partition, which this process may or may not own.

    Attributes:
        error: The failure that last ended this process's ownership, or "" once a write has succeeded again.
        trim_due_ms: When the partition next has something to delete, or 0 if it was used after that was determined.
        on_released: Functions to call when this process stops owning the partition.
    """

    def __init__(self, client: RedisClient, names: str, number: int) -> None:
        self.tag = f"q{number}"
        self.is_owned = False
        self.error = ""
        self.trim_due_ms: float = 0
        self.on_released: list[Callable[[], object]] = []
        self._keyspace = Keyspace(client, names, self.tag)
        self._token = ""
        self._writes_sent = 0
        self._writes_confirmed = 0

    def get_primary(self) -> str:
        """Return the replication ID of the partition's server."""
        return self._keyspace.primary

    async def acquire(self, should_exist: bool = False) -> list[QueueState]:
        """Take the partition from its current owner, and return its queues. Raises ``RelayError``.

        Args:
            should_exist: Whether the partition is known to have been used, so that its absence means a loss of data.
        """
        token = secrets.token_hex(TOKEN_BYTES)
        should_exist = should_exist or bool(self._token)
        await self._keyspace.run(queue_scripts.ACQUIRE, token, self._token, self._writes_confirmed, int(should_exist))
        self._token = token
        self._writes_sent = 0
        self._writes_confirmed = 0

        states = await self.list_queues()
        self.is_owned = True
        return states

    def release(self) -> None:
        """Stop using the partition."""
        if self.is_owned:
            self.is_owned = False
            for callback in self.on_released:
                callback()

    async def list_queues(self) -> list[QueueState]:
        """Return the queues that have messages or are paused. Raises ``RelayError``."""
        states = {}
        cursor = b"0"
        while True:
            cursor, rows = await self._run(queue_scripts.LIST, self._writes_sent, cursor)
            for name, waiting, dead, size, first, last, paused in rows:
                realm, _, queue = name.decode().partition("\0")
                states[name] = QueueState(realm, queue, waiting, dead, size, first, last, bool(paused))
            if cursor == b"0":
                return list(states.values())

    @property
    def memory(self) -> ServerMemory:
        """The memory of the server that holds the partition."""
        return self._keyspace.memory

    async def measure_queues(self) -> list[Owner]:
        """Return the size of each queue that has messages, whoever owns the partition. Raises ``RelayError``."""
        queue_bytes: dict[bytes, int] = {}
        cursor = b"0"
        while True:
            cursor, sizes = await self._keyspace.run(queue_scripts.MEASURE, cursor)
            queue_bytes.update(sizes)
            if cursor == b"0":
                break

        return [Owner(size, "queue", *name.decode().split("\0", 1)) for name, size in queue_bytes.items()]

    def confirm_ownership(self) -> Deferred[None]:
        """Check that the partition has no new owner. Fails with ``RelayError``."""
        return self.read(queue_scripts.CONFIRM)

    def read(self, script: str, *arguments: Word) -> Deferred[Any]:
        """Run a fenced script that changes nothing."""
        if not self.is_owned:
            return self._refuse()
        return self._run(script, self._writes_sent, *arguments)

    def write(self, script: str, *arguments: Word, durable: bool = True) -> Deferred[Any]:
        """Run a fenced script that counts as a write."""
        if not self.is_owned:
            return self._refuse()
        earlier_writes = self._writes_sent
        self._writes_sent += 1
        return self._run(script, earlier_writes, *arguments, durable=durable).addCallback(self._write_confirmed)

    def _refuse(self) -> Deferred[Any]:
        return fail(Unavailable(self.error or "another node runs the queue now", outcome="not_done"))

    def _run(self, script: str, earlier_writes: int, *arguments: Word, durable: bool = False) -> Deferred[Any]:
        self.trim_due_ms = 0  # Even a read can find a damaged queue.
        reply = self._keyspace.run(script, self._token, earlier_writes, *arguments, durable=durable)
        return reply.addErrback(self._failed)

    def _write_confirmed(self, reply: Any) -> Any:
        self._writes_confirmed += 1
        self.error = ""
        return reply

    def _failed(self, failure: Failure) -> Failure:
        if self.is_owned:
            self.error = failure.getErrorMessage()
            self.release()
        return failure
