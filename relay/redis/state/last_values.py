"""Stores last values (retained messages) in Redis under their channels' names. No process keeps a copy.

Each partition has a sorted index of its names. A pattern is matched against the names that start with its fixed prefix.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any, Final

from msgspec import msgpack
from twisted.internet.defer import Deferred, FirstError, gatherResults
from zope.interface import implementer

from relay.config import LastValues
from relay.core.channels.last_value_pages import LastValuePage, RestrictedLastValue
from relay.errors import Full, RelayError
from relay.interfaces import ILastValues
from relay.interfaces.records import LastValue
from relay.redis.client import RedisClient
from relay.redis.connection import Word
from relay.redis.state.damage import decode_or_skip
from relay.redis.state.keyspace import OUT_OF_MEMORY, PRELUDE, Keyspace, OrderedResults, partition_of, report_to
from relay.wire.audience import Audience
from relay.wire.names import is_pattern

PARTITIONS: Final = 16
SCANNED_MAX: Final = 500
"""The most names that one script examines. Redis serves no other client meanwhile."""
MATCHES_MAX: Final = 32
"""The most values that one partition adds to a page."""
MATCH_BYTES_MAX: Final = 16_384

_COMMON: Final = (
    PRELUDE
    + """
local values, index, expiries = prefix .. 'values', prefix .. 'index', prefix .. 'expiries'
local function size_of(name)
  local length = redis.call('HSTRLEN', values, name)
  return length > 0 and #name + length or 0
end
local function delete(name)
  redis.call('HINCRBY', state, 'bytes', text(0 - size_of(name)))
  redis.call('HDEL', values, name)
  redis.call('ZREM', index, name)
  redis.call('ZREM', expiries, name)
end
"""
)

_WRITE: Final = (
    _COMMON
    + """
local is_full, count_max, bytes_max = begin_writing(), tonumber(ARGV[1]), tonumber(ARGV[2])
-- Copies of a history's last value can arrive out of order from different nodes.
local function is_outdated(name, epoch, offset)
  local stored = epoch ~= '' and redis.call('HGET', values, name)
  if not stored then return false end
  local _, stored_epoch, stored_offset = cmsgpack.unpack_limit(stored, 2)
  return stored_epoch == epoch and stored_offset > offset
end
-- Return the name of the limit that the value would exceed, or nil.
local function put(name, value)
  local _, epoch, offset, expires = cmsgpack.unpack_limit(value, 3)
  if is_outdated(name, epoch, offset) then return end
  if is_full then return 'maxmemory' end
  local old_size = size_of(name)
  local growth = #name + #value - old_size
  local limit = old_size == 0 and redis.call('HLEN', values) >= count_max and 'values_max'
    or growth > 0 and get_number('bytes') + growth > bytes_max and 'bytes_max'
  if limit then
    delete(name) -- Subscribers have received a newer one.
    return epoch == '' and limit -- A history has its own copy, so its publication succeeds.
  end
  redis.call('HSET', values, name, value)
  if growth ~= 0 then redis.call('HINCRBY', state, 'bytes', text(growth)) end
  if old_size == 0 then redis.call('ZADD', index, 0, name) end
  if expires > 0 then redis.call('ZADD', expiries, text(expires), name) else redis.call('ZREM', expiries, name) end
end

local exceeded = false
for position = 3, #ARGV - 1, 2 do
  local name, value = ARGV[position], ARGV[position + 1]
  if value == '' then delete(name) else exceeded = put(name, value) or exceeded end
end
return exceeded
"""
)

_READ: Final = _COMMON + "return redis.call('HGET', values, ARGV[1])"

_SCAN: Final = (
    _COMMON
    + """
-- Return the matching names and values, and the last name examined unless the range is exhausted.
local low, high, pattern, channel_start = ARGV[1], ARGV[2], ARGV[3], tonumber(ARGV[4])
local scanned_max, matches_max, bytes_left = tonumber(ARGV[5]), tonumber(ARGV[6]), tonumber(ARGV[7])
local rows = {}
for count, name in ipairs(redis.call('ZRANGEBYLEX', index, low, high, 'LIMIT', 0, scanned_max)) do
  local value = string.find(name, pattern, channel_start) and redis.call('HGET', values, name)
  if value then
    rows[#rows + 1] = {name, value}
    bytes_left = bytes_left - #value
  end
  if count == scanned_max or #rows == matches_max or bytes_left <= 0 then return {rows, name} end
end
return {rows, false}
"""
)

_SWEEP: Final = (
    _COMMON
    + """
local expired = redis.call('ZRANGEBYSCORE', expiries, '-inf', ARGV[1], 'LIMIT', 0, ARGV[2])
if #expired > 0 then begin_writing() end
for _, name in ipairs(expired) do delete(name) end
return {#expired, redis.call('HLEN', values), get_number('bytes')}
"""
)

_ARRAY_OF_SIX: Final = b"\x96"
"""A value is stored as a MessagePack array without this header, so that scripts can decode only its first fields."""
_decode_fields: Final = msgpack.Decoder(tuple[str, int, int, int, bytes, Audience | None]).decode
_LUA_WILDCARDS: Final = {"*": "[^.]*", "**": ".*"}
_LUA_SPECIAL: Final = re.compile(r"[\^$()%\[\]*+\-?]")
_AFTER_ALL_TEXT: Final = b"\xff"


@implementer(ILastValues)
class RedisLastValues:
    """The Redis implementation of ``ILastValues``. The coroutines raise ``RelayError``.

    Each partition gets an equal share of the limits that ``get_limits`` returns.
    """

    def __init__(
        self, client: RedisClient, names: str, get_limits: Callable[[], LastValues], now_ms: Callable[[], int]
    ) -> None:
        self._partitions = [Keyspace(client, names, f"v{number}") for number in range(PARTITIONS)]
        self._get_limits = get_limits
        self._now_ms = now_ms
        self._batches = OrderedResults()

    def take(self) -> Sequence[LastValue]:
        """Return nothing, because values are read when they are needed."""
        return ()

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Store or delete values. Batches are reported in order."""
        report_to(done, self._batches.add(Deferred.fromCoroutine(self.write(batch))))

    async def write(self, batch: Sequence[LastValue]) -> None:
        """Store or delete values."""
        rows: dict[Keyspace, list[Word]] = defaultdict(list)
        for value in batch:
            name = f"{value.realm}\0{value.channel}"
            rows[self._partition_of(name)] += name, _encode(value)

        limits = self._get_limits()
        shares = math.ceil(limits.values_max / PARTITIONS), math.ceil(limits.bytes_max / PARTITIONS)
        writes = [partition.run(_WRITE, *shares, *words, durable=True) for partition, words in rows.items()]
        for exceeded in await _gather(writes):
            if exceeded == b"maxmemory":
                raise Full(OUT_OF_MEMORY)
            if exceeded:
                raise Full(f"Redis has no room for this last value (last_values.{exceeded.decode()}); raise the limit")

    async def read_page(self, realm: str, pattern: str, after: str = "") -> LastValuePage:
        """Read some of the values that match a name or pattern, and whose channels sort after ``after``."""
        if is_pattern(pattern):
            return await self._scan(realm, pattern, after)
        name = f"{realm}\0{pattern}"
        packed = await self._partition_of(name).run(_READ, name)
        rows = [(name.encode(), packed)] if packed and pattern > after else []
        return LastValuePage(_decode_rows(rows), continue_after="")

    async def sweep(self) -> tuple[int, int]:
        """Delete the expired values, and return the number and size of the remaining ones."""
        while True:
            sweeps = [partition.run(_SWEEP, self._now_ms(), SCANNED_MAX) for partition in self._partitions]
            deleted_counts, counts, sizes = zip(*await _gather(sweeps), strict=True)
            if max(deleted_counts) < SCANNED_MAX:
                return sum(counts), sum(sizes)

    async def _scan(self, realm: str, pattern: str, after: str) -> LastValuePage:
        realm_prefix = f"{realm}\0".encode()
        fixed_prefix, _, _ = pattern.encode().partition(b"*")
        low = b"(" + realm_prefix + after.encode()
        if after.encode() < fixed_prefix:
            low = b"[" + realm_prefix + fixed_prefix
        high = b"(" + realm_prefix + fixed_prefix + _AFTER_ALL_TEXT
        arguments = low, high, _to_lua(pattern), len(realm_prefix) + 1, SCANNED_MAX, MATCHES_MAX, MATCH_BYTES_MAX
        replies = await _gather([partition.run(_SCAN, *arguments) for partition in self._partitions])

        # The page is complete only up to the name that all partitions have reached.
        end = min((last_name for _, last_name in replies if last_name), default=b"")
        rows = sorted((name, packed) for matches, _ in replies for name, packed in matches if not end or name <= end)
        return LastValuePage(_decode_rows(rows), continue_after=end.removeprefix(realm_prefix).decode())

    def _partition_of(self, name: str) -> Keyspace:
        return self._partitions[partition_of(name, PARTITIONS)]


async def _gather(replies: list[Deferred[Any]]) -> list[Any]:
    try:
        return await gatherResults(replies, consumeErrors=True)
    except FirstError as error:
        error.subFailure.raiseException()


def _to_lua(pattern: str) -> str:
    segments = [_LUA_WILDCARDS.get(segment) or _LUA_SPECIAL.sub(r"%\g<0>", segment) for segment in pattern.split(".")]
    return "^" + "%.".join(segments) + "$"


def _decode_rows(rows: list[tuple[bytes, bytes]]) -> list[LastValue]:
    values = [decode_or_skip(f"the last value of {name!r}", _decode, name, packed) for name, packed in rows]
    return [value for value in values if value is not None]


def _decode(name: bytes, packed: bytes) -> LastValue:
    realm, _, channel = name.decode().partition("\0")
    epoch, offset, expires_ms, at_ms, frame, audience = _decode_fields(_ARRAY_OF_SIX + packed)
    if audience is not None:
        return RestrictedLastValue(realm, channel, frame, at_ms, expires_ms, audience=audience)
    return LastValue(realm, channel, frame, at_ms, expires_ms, offset, epoch)


def _encode(value: LastValue) -> bytes:
    if not value.frame:
        return b""
    audience = value.audience if isinstance(value, RestrictedLastValue) else None
    fields = value.epoch, value.offset, value.expires_ms, value.at_ms, value.frame, audience
    return msgpack.encode(fields).removeprefix(_ARRAY_OF_SIX)
