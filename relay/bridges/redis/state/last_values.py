"""Stores last values (retained messages) in Redis, and reports every change to this process, which caches them all.

Each change gets the next version number, and a process reads the channels that have changed since the version that it
has. A deleted value leaves a tombstone for a while. A process reads everything again if it has missed a tombstone, or
if Redis may have lost writes.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Final

from msgspec import msgpack
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from zope.interface import implementer

from relay.bridges.redis.client import RedisClient
from relay.bridges.redis.connection import Word
from relay.bridges.redis.state.damage import decode_or_skip
from relay.bridges.redis.state.keyspace import OUT_OF_MEMORY, PRELUDE, Keyspace, report_to
from relay.bridges.redis.state.poller import Poller
from relay.errors import Full, RelayError
from relay.interfaces import ILastValues
from relay.interfaces.records import LastValue

TAG: Final = "values"
ROWS_MAX: Final = 500
TOMBSTONES_MAX: Final = 10_000

ChannelKey = tuple[str, str]

_COMMON: Final = (
    PRELUDE
    + """
local values, versions = prefix .. 'values', prefix .. 'versions'
local tombstones, expiries = prefix .. 'tombstones', prefix .. 'expiries'
local function record_change(name)
  local version = text(redis.call('HINCRBY', state, 'version', 1))
  redis.call('ZADD', versions, version, name)
  redis.call('ZREM', tombstones, name)
  redis.call('ZREM', expiries, name)
  return version
end
local function delete(name)
  redis.call('HDEL', values, name)
  redis.call('ZADD', tombstones, record_change(name), name)
  if redis.call('ZCARD', tombstones) > tonumber(ARGV[1]) then
    local oldest, version = unpack(redis.call('ZPOPMIN', tombstones))
    redis.call('ZREM', versions, oldest)
    redis.call('HSET', state, 'pruned', version)
  end
end
"""
)

_WRITE: Final = (
    _COMMON
    + """
-- Copies of a history's last value can arrive out of order from different nodes.
local function is_outdated(name, epoch, offset)
  local stored = epoch ~= '' and redis.call('HGET', values, name)
  if not stored then return false end
  local _, stored_epoch, stored_offset = cmsgpack.unpack_limit(stored, 2)
  return stored_epoch == epoch and stored_offset > offset
end

local is_full, rejected = begin_writing(), 0
for position = 2, #ARGV - 1, 2 do
  local name, value = ARGV[position], ARGV[position + 1]
  if value == '' then delete(name)
  elseif is_full then rejected = rejected + 1
  else
    local _, epoch, offset, expires = cmsgpack.unpack_limit(value, 3)
    if not is_outdated(name, epoch, offset) then
      record_change(name)
      redis.call('HSET', values, name, value)
      if expires > 0 then redis.call('ZADD', expiries, text(expires), name) end
    end
  end
end
announce_change()
return rejected
"""
)

_READ_CHANGES: Final = (
    _COMMON
    + """
local after, now, limit = ARGV[2], ARGV[3], ARGV[4]
if has_new_primary() or get_number('generation') == 0 then
  begin_writing()
  redis.call('HSET', state, 'generation', text(microseconds()))
end
for _, name in ipairs(redis.call('ZRANGEBYSCORE', expiries, '-inf', now, 'LIMIT', 0, limit)) do
  begin_writing()
  delete(name)
end

local changed = redis.call('ZRANGEBYSCORE', versions, '(' .. after, '+inf', 'WITHSCORES', 'LIMIT', 0, limit)
local rows, bytes_left = {}, 1048576
for position = 1, #changed, 2 do
  local value = redis.call('HGET', values, changed[position]) or ''
  rows[#rows + 1] = {changed[position], value, tonumber(changed[position + 1])}
  bytes_left = bytes_left - #value
  if bytes_left <= 0 then break end
end
return {get_number('generation'), get_number('pruned'), get_number('version'), rows}
"""
)

_READ: Final = PRELUDE + "return redis.call('HMGET', prefix .. 'values', unpack(ARGV, 1, #ARGV - 1))"

_ARRAY_OF_FIVE: Final = b"\x95"
"""A value is stored as a MessagePack array without this header, so that scripts can decode only its first fields."""


@implementer(ILastValues)
class RedisLastValues:
    """The Redis implementation of ``ILastValues``. ``on_values`` is called with stored values and deletions."""

    def __init__(
        self,
        client: RedisClient,
        names: str,
        on_values: Callable[[Sequence[LastValue]], object],
        clock: IReactorTime,
        now_ms: Callable[[], int],
    ) -> None:
        self.poller = Poller(self.read_changes, clock)
        self._keyspace = Keyspace(client, names, TAG)
        self._on_values = on_values
        self._now_ms = now_ms
        self._generation = 0
        self._version = 0
        self._reloaded_at_version = 0
        self._epochs: dict[ChannelKey, str] = {}
        """The channels for which a value has been reported, with its epoch if it belongs to a history."""
        self._unverified: set[ChannelKey] = set()
        """The channels with a reported value that a reload in progress has not come across yet."""

    def take(self) -> Sequence[LastValue]:
        """Return nothing, because stored values are passed to ``on_values``."""
        return ()

    def keep(self, batch: Sequence[LastValue], done: Callable[[RelayError | None], None]) -> None:
        """Store or delete values."""
        report_to(done, Deferred.fromCoroutine(self.write(batch)))

    async def write(self, batch: Sequence[LastValue]) -> None:
        """Store or delete values. Raises ``RelayError``."""
        arguments: list[Word] = []
        for value in batch:
            # Redis expires values itself. Deleting an expired one from here might hit its successor.
            if value.frame or not value.expires_ms:
                arguments += f"{value.realm}\0{value.channel}", _encode(value)
        if arguments and await self._keyspace.run(_WRITE, TOMBSTONES_MAX, *arguments, durable=True):
            raise Full(OUT_OF_MEMORY)

    def reread(self, get_keys: Callable[[], Collection[ChannelKey]]) -> None:
        """Report the stored state of some channels again. See ``ReplicatedLastValues.reconcile``."""

        def received(values: list[bytes | None] | RelayError) -> None:
            if isinstance(values, RelayError):
                return  # The channels remain unconfirmed, so the caller asks for them again.
            wanted = get_keys()
            self._on_values([self._track(key, value) for key, value in zip(keys, values, strict=True) if key in wanted])

        keys = list(islice(get_keys(), ROWS_MAX))
        if keys:
            report_to(received, self._keyspace.run(_READ, *("\0".join(key) for key in keys)))

    async def read_changes(self) -> None:
        """Report all changes that have not been reported yet. Raises ``RelayError``."""
        while True:
            reply = await self._keyspace.run(_READ_CHANGES, TOMBSTONES_MAX, self._version, self._now_ms(), ROWS_MAX)
            generation, pruned, newest, rows = reply
            can_continue = pruned <= max(self._version, self._reloaded_at_version) <= newest
            if generation != self._generation or not can_continue:
                self._generation = generation
                self._version = 0
                self._reloaded_at_version = newest
                self._unverified = set(self._epochs)
                continue

            values = []
            for name, packed, version in rows:
                realm, _, channel = name.decode().partition("\0")
                values.append(self._track((realm, channel), packed))
                self._version = version
            self._on_values(values)
            if not rows or self._version >= newest:
                break

        self._on_values([self._track(key, None) for key in list(self._unverified)])

    def _track(self, key: ChannelKey, packed: bytes | None) -> LastValue:
        """Decode a stored value or deletion, and record that it is being reported."""
        self._unverified.discard(key)
        value = decode_or_skip(f"the last value of {key}", _decode, key, packed) if packed else None
        if value is None:
            return LastValue(*key, b"", 0, epoch=self._epochs.pop(key, ""))
        self._epochs[key] = value.epoch
        return value


def _decode(key: ChannelKey, packed: bytes) -> LastValue:
    epoch, offset, expires_ms, at_ms, frame = msgpack.decode(_ARRAY_OF_FIVE + packed)
    return LastValue(*key, frame, at_ms, expires_ms, offset, epoch)


def _encode(value: LastValue) -> bytes:
    if not value.frame:
        return b""
    fields = value.epoch, value.offset, value.expires_ms, value.at_ms, value.frame
    return msgpack.encode(fields).removeprefix(_ARRAY_OF_FIVE)
