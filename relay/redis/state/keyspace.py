"""Runs Lua scripts on a group of keys that share a hash tag, and therefore a slot of a Redis Cluster."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final
from zlib import crc32

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.errors import Full
from relay.redis.client import RedisClient
from relay.redis.connection import Word
from relay.redis.history import to_relay_error
from relay.redis.lua_files import read_lua
from relay.redis.memory import ServerMemory
from relay.redis.scripts import REPLICATION_ID
from relay.util.coroutines import error_as_result

log = Logger()


OUT_OF_MEMORY: Final = "Redis is out of memory; raise its maxmemory, or delete data"

PRELUDE: Final = REPLICATION_ID + read_lua("prelude")
"""The start of every script that ``Keyspace.run`` runs."""


class Keyspace:
    """The keys that start with ``NAMES:{TAG}:``."""

    def __init__(self, client: RedisClient, names: str, tag: str) -> None:
        self._client = client
        self.state_key = f"{names}:{{{tag}}}:state"
        # This key never exists. Declaring it makes Redis reject scripts while the slot is partly migrated.
        self._guard_key = f"{names}:{{{tag}}}:absent"
        self._replies = OrderedResults()

    @property
    def primary(self) -> str:
        """The replication ID of the server that has the keys, as far as it is known."""
        return self._client.replication_id(self.state_key)

    @property
    def memory(self) -> ServerMemory:
        """The memory of the server that has the keys."""
        return self._client.memory_of(self.state_key)

    def run(self, script: str, *arguments: Word, durable: bool = False) -> Deferred[Any]:
        """Run a script. Scripts run and finish in the order of the calls, and fail with ``RelayError``.

        If ``durable`` is true, also wait for the replicas or the append-only file, as configured.
        """
        key = self.state_key
        words = ("EVAL", script, 2, key, self._guard_key, *arguments, self._client.replication_id(key))
        reply = self._client.execute(key, *words, durable=durable)
        reply.addErrback(lambda failure: Failure(to_relay_error(failure)))
        return self._replies.add(reply)

    def report_full(self) -> Full:
        """Record that a script has found Redis full, and return the error for the write that it has refused."""
        self._client.mark_full()
        return Full(OUT_OF_MEMORY)


class OrderedResults:
    """Passes on the results of Deferreds in the order in which they were added."""

    def __init__(self) -> None:
        self._outputs: deque[Deferred[Any]] = deque()
        self._results: dict[Deferred[Any], object] = {}

    @property
    def is_empty(self) -> bool:
        """Whether all results have been passed on."""
        return not self._outputs

    def add[T](self, source: Deferred[T]) -> Deferred[T]:
        """Return a Deferred that fires with the result of ``source``, after all those returned earlier."""
        output: Deferred[T] = Deferred()
        self._outputs.append(output)
        source.addBoth(self._finished, output)
        return output

    def _finished(self, result: object, output: Deferred[Any]) -> None:
        self._results[output] = result
        while self._outputs and self._outputs[0] in self._results:
            oldest = self._outputs.popleft()
            oldest.callback(self._results.pop(oldest))


def partition_of(name: str, count: int) -> int:
    """Return which of ``count`` partitions stores ``name``. This is part of the stored format."""
    return crc32(name.encode()) % count


def report_to(done: Callable[[Any], object], operation: Deferred[Any]) -> None:
    """Call ``done`` with the result of ``operation`` or with its ``RelayError``, as the store interfaces require."""
    operation.addErrback(error_as_result).addCallback(done)
    operation.addErrback(lambda failure: log.failure("handling a reply from Redis failed", failure))
