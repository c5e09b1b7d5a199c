"""Reads, writes and watches the key-value store. See ``docs/guides/key-value.md``."""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import partial
from typing import Any, overload

import msgspec

from relay.client.coordination.calls import StoreCalls
from relay.client.coordination.key_watch import Change, KeyWatch, to_change
from relay.client.coordination.leases import TTL_S, Lease, lease_id
from relay.client.coordination.transactions import Condition, Get, Step, TransactionResult
from relay.client.coordination.values import Entry, StoredPair, decode_value, encode_value
from relay.client.coordination.watch import Watch


class Entries[T](list[Entry[T]]):
    """The result of ``Keys.range``: a list of entries, sorted by key.

    Attributes:
        revision: A watch from ``revision + 1`` misses no change that the list lacks.
    """

    revision = 0


class _WriteReply(msgspec.Struct):
    revision: int
    deleted: int = 0


class _RangeReply(msgspec.Struct):
    revision: int
    pairs: list[StoredPair]
    next: str


class _TransactionReply(msgspec.Struct):
    revision: int
    succeeded: bool
    outputs: list[StoredPair | int | None]


class Keys:
    """The key-value store, as ``client.keys``.

    ``bytes`` are stored unchanged, a ``str`` as UTF-8, and anything else as JSON. To read a value, pass its ``type``:
    ``str`` (the default), ``bytes``, or a msgspec or pydantic type, read from JSON. A value that does not match raises
    ``BadBody``.

    Reads see every write that has finished. With ``stale``, they return the node's local copy, even without a majority.
    """

    def __init__(self, calls: StoreCalls) -> None:
        self._calls = calls

    @overload
    async def get(self, key: str, *, stale: bool = False) -> Entry[str]: ...

    @overload
    async def get[T](self, key: str, type: type[T], *, stale: bool = False) -> Entry[T]: ...

    async def get(self, key: str, type: Any = str, *, stale: bool = False) -> Entry[Any]:
        """Read a key.

        Raises:
            NotFound: If the key does not exist.
        """
        pair = await self._calls.call_keys("get", {"key": key, "stale": stale}, StoredPair)
        return pair.to_entry(type)

    @overload
    async def range(self, prefix: str, *, stale: bool = False) -> Entries[str]: ...

    @overload
    async def range[T](self, prefix: str, type: type[T], *, stale: bool = False) -> Entries[T]: ...

    async def range(self, prefix: str, type: Any = str, *, stale: bool = False) -> Entries[Any]:
        """Read all keys that begin with ``prefix``. Many keys take several requests, and may change in between."""
        arguments = {"prefix": prefix, "stale": stale}
        page = await self._calls.call_keys("range", arguments, _RangeReply)
        entries: Entries[Any] = Entries()
        entries.revision = page.revision
        while True:
            entries.extend(pair.to_entry(type) for pair in page.pairs)
            if not page.next:
                return entries
            page = await self._calls.call_keys("range", {**arguments, "start": page.next}, _RangeReply)

    async def put(
        self,
        key: str,
        value: Any,
        *,
        absent: bool = False,
        revision: int | None = None,
        equals: Any = None,
        lease: Lease | int = 0,
    ) -> int:
        """Set a key, and return its new revision.

        Args:
            absent: Only if the key does not exist.
            revision: Only if the key was last changed at this revision.
            equals: Only if the key has this value. To compare binary data, use a transaction.
            lease: Delete the key when this lease ends.

        Raises:
            Conflict: If a condition does not hold.
        """
        arguments = {
            "key": key,
            "data": encode_value(value),
            "absent": absent,
            "revision": revision,
            "lease": lease_id(lease, self._calls.group),
        }
        if equals is not None:
            arguments["equals"] = decode_value(encode_value(equals), str, "equals")
        reply = await self._calls.call_keys("put", arguments, _WriteReply)
        return reply.revision

    async def delete(self, key: str, *, revision: int | None = None) -> bool:
        """Delete a key, and return whether it existed.

        Raises:
            Conflict: If ``revision`` is given, and the key was not last changed at that revision.
        """
        reply = await self._calls.call_keys("delete", {"key": key, "revision": revision}, _WriteReply)
        return bool(reply.deleted)

    async def delete_prefix(self, prefix: str) -> int:
        """Delete all keys that begin with ``prefix``, and return their number."""
        reply = await self._calls.call_keys("delete", {"prefix": prefix}, _WriteReply)
        return reply.deleted

    async def transaction(
        self, *, when: Iterable[Condition] = (), then: Iterable[Step] = (), otherwise: Iterable[Step] = ()
    ) -> TransactionResult:
        """Check conditions and apply steps, all at once.

        Args:
            when: Conditions, such as ``Key("stock").revision == 7``.
            then: The ``Put``, ``Delete`` and ``Get`` steps to run if all conditions hold.
            otherwise: The steps to run if one does not.
        """
        then = list(then)
        otherwise = list(otherwise)
        arguments = {
            "compare": [condition._arguments for condition in when],
            "then": [step._arguments(self._calls.group) for step in then],
            "otherwise": [step._arguments(self._calls.group) for step in otherwise],
        }
        reply = await self._calls.call_keys("txn", arguments, _TransactionReply)

        entries = {}
        for step, output in zip(then if reply.succeeded else otherwise, reply.outputs, strict=True):
            if isinstance(step, Get) and isinstance(output, StoredPair):
                entries[step.key] = output.to_entry(step.type)
        return TransactionResult(reply.succeeded, reply.revision, entries)

    @overload
    def watch(self, prefix: str, *, revision: int = 0, retry_for_s: float = math.inf) -> Watch[Change[str]]: ...

    @overload
    def watch[T](
        self, prefix: str, type: type[T], *, revision: int = 0, retry_for_s: float = math.inf
    ) -> Watch[Change[T]]: ...

    def watch(
        self, prefix: str, type: Any = str, *, revision: int = 0, retry_for_s: float = math.inf
    ) -> Watch[Change[Any]]:
        """Iterate over the changes of the keys that begin with ``prefix``, in order and each once.

        The iteration raises ``Gone`` if the store no longer has the next change. After ``Unavailable`` or ``BadBody``,
        you can continue to iterate over the same watch.

        Args:
            revision: The first revision to deliver, or 0 to start now.
            retry_for_s: Raise ``Unavailable`` if the store stays out of reach for this long. By default, the watch
                outlasts any outage.
        """
        return KeyWatch(self._calls, prefix, partial(to_change, type), revision, retry_for_s)

    def lease(self, *, ttl_s: float = TTL_S) -> Lease:
        """Return a lease for ``async with``. The keys that are put with it exist for as long as the block runs.

        Args:
            ttl_s: How long the keys outlive a process that has crashed, by default 10 s.
        """
        return Lease(self._calls, ttl_s)
