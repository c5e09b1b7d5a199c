"""Lists the channels that have a history in Redis.

No index has all channels, because Redis expires them by itself. They are found by scanning all keys instead.

The result is cached for a time that grows with the number of keys. A scan stops at ``store.channels_max`` channels, and
the listing then says in ``missing`` that it is incomplete.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from twisted.internet.defer import Deferred, DeferredList, DeferredLock
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from txredisapi import RedisError
from zope.interface import implementer

from relay.errors import Denied, RelayError, Unavailable
from relay.interfaces.storage import IHistoryCatalog
from relay.redis.client import RedisClient
from relay.redis.connection import RedisConnection, log
from relay.redis.history import RedisHistory
from relay.redis.history_subscriber import ChannelKey
from relay.redis.server_clock import is_forbidden
from relay.redis.state.keyspace import report_to

KEYS_PER_STEP: Final = 1000
REUSE_S_PER_STEP: Final = 0.05
"""How long the result of a scan is reused, for each step after a server's first. This limits the load on Redis."""
USED_MS_FIELD: Final = "u"
RETAINED_OFFSET_FIELD: Final = "ro"

MinimumOf = Callable[[ChannelKey], int | None]
"""Returns the value that a field of a channel's hash must reach, or None to leave the channel out."""


@implementer(IHistoryCatalog)
class RedisHistoryCatalog:
    """The catalog of ``history``, whose keys start with ``names``. A scan stops once it has ``channels_max`` names."""

    def __init__(
        self, client: RedisClient, names: str, history: RedisHistory, channels_max: int, clock: IReactorTime
    ) -> None:
        self._client = client
        self._history = history
        self._channels_max = channels_max
        self._clock = clock
        self._key_glob = f"{re.escape(names)}:*h:*"
        self._key_pattern = re.compile(re.escape(names) + r":(?:\{\d+\}:)?h:(?P<realm>.*)\0(?P<channel>.*)")
        self._scanning = DeferredLock()
        self._channels: dict[str, set[str]] = {}
        self._reuse_until = 0.0
        self._needs_scan = False
        self._has_logged_denial = False
        self._scan_omission = ""

    @property
    def omission(self) -> str:
        """Why the answers leave some channels out at the moment, or an empty string."""
        if not self._client.up:
            return "Redis is unreachable, so the histories in it are left out"
        return self._scan_omission

    def names(self, realm: str, after: str, done: Callable[[tuple[Sequence[str], str] | RelayError], None]) -> None:
        """List all of a realm's channels as one page."""

        listing = Deferred.fromCoroutine(self._find_listable_channels())
        report_to(done, listing.addCallback(lambda channels: (list(channels.get(realm, ())), "")))

    def count_by_realm(self, done: Callable[[dict[str, int] | RelayError], None]) -> None:
        """Count the channels of each realm."""
        listing = Deferred.fromCoroutine(self._find_listable_channels())
        report_to(done, listing.addCallback(lambda channels: {realm: len(names) for realm, names in channels.items()}))

    def refresh(self) -> None:
        """Make the next listing scan the keys again."""
        self._needs_scan = True

    async def _find_listable_channels(self) -> dict[str, set[str]]:
        try:
            return await self.find_channels() if self._client.up else {}
        except Denied as error:
            # The channels of the other stores must still be listed.
            if not self._has_logged_denial:
                self._has_logged_denial = True
                log.warn("{error}", error=str(error))
            self._scan_omission = str(error)
            return {}

    def counts(self, realm: str, names: Sequence[str], done: Callable[[dict[str, int] | RelayError], None]) -> None:
        """Count the stored publications of some channels."""
        if not self._client.up:
            done({})
            return
        sizes = Deferred.fromCoroutine(self._history.measure(realm, names))
        report_to(done, sizes.addCallback(lambda sizes: {name: size.publications for name, size in sizes.items()}))

    async def find_channels(self) -> dict[str, set[str]]:
        """Return the names of the channels of each realm. Raises ``RelayError``."""
        async with self._scanning:
            if self._needs_scan or self._clock.seconds() >= self._reuse_until:
                # A scan that is running during ``refresh`` may have passed a new key, so it must not count.
                self._needs_scan = False
                self._reuse_until = 0.0
                await self._scan()
        return self._channels

    def find_active(self, since_ms: Callable[[ChannelKey], int | None]) -> AsyncIterator[ChannelKey]:
        """Yield the channels that have had a publication since their ``since_ms``, unless that is None.

        Raises ``RelayError``.
        """
        return self._find_by_field(USED_MS_FIELD, since_ms)

    def find_retaining(self, is_wanted: Callable[[str, str], bool]) -> AsyncIterator[ChannelKey]:
        """Yield the wanted channels that have a last value, which may have been cleared. Raises ``RelayError``."""
        return self._find_by_field(RETAINED_OFFSET_FIELD, lambda channel: 1 if is_wanted(*channel) else None)

    async def _find_by_field(self, field: str, minimum_of: MinimumOf) -> AsyncIterator[ChannelKey]:
        try:
            for primary in self._client.primaries:
                cursor = b"0"
                while True:
                    cursor, channels = await self.scan_step(primary, cursor)
                    for channel in await self._select_by_field(primary, channels, field, minimum_of):
                        yield channel
                    if cursor == b"0":
                        break
        except RedisError as error:
            raise _listing_error(error) from None

    async def find_purged(self, partition: int, since_ms: int) -> dict[ChannelKey, int]:
        """Return the channels that no scan finds any longer; see ``RedisHistory.find_purged``."""
        return await self._history.find_purged(partition, since_ms)

    async def _select_by_field(
        self, primary: RedisConnection, channels: dict[bytes, ChannelKey], field: str, minimum_of: MinimumOf
    ) -> list[ChannelKey]:
        minimums = {key: minimum for key, channel in channels.items() if (minimum := minimum_of(channel)) is not None}
        replies = await DeferredList([primary.execute("HGET", key, field) for key in minimums], consumeErrors=True)
        selected = []
        for key, (_, value) in zip(minimums, replies, strict=True):
            if isinstance(value, Failure):
                value.raiseException()
            if int(value or 0) >= minimums[key]:
                selected.append(channels[key])
        return selected

    async def scan_step(self, primary: RedisConnection, cursor: bytes) -> tuple[bytes, dict[bytes, ChannelKey]]:
        """Return the next cursor, and some channels by the keys of their hashes. Raises ``RelayError``."""
        # A channel has no stream once all its publications have expired.
        options = ("MATCH", self._key_glob, "COUNT", KEYS_PER_STEP, "TYPE", "hash")
        try:
            cursor, keys = await primary.execute("SCAN", cursor, *options)
        except RedisError as error:
            raise _listing_error(error) from None
        channels = {}
        for key in keys:
            match = self._key_pattern.fullmatch(key.decode(errors="replace"))
            if match is not None:
                channels[key] = match["realm"], match["channel"]
        return cursor, channels

    async def _scan(self) -> None:
        channels: dict[str, set[str]] = {}
        count = 0
        reuse_s = 0.0
        omission = ""
        for primary in self._client.primaries:
            cursor = b"0"
            while True:
                if count >= self._channels_max:
                    omission = f"the scan of Redis has stopped after {count} channels (store.channels_max)"
                    break
                cursor, found = await self.scan_step(primary, cursor)
                for realm, channel in found.values():
                    channels.setdefault(realm, set()).add(channel)
                count += len(found)
                if cursor == b"0":
                    break
                reuse_s += REUSE_S_PER_STEP

        self._channels = channels
        self._scan_omission = omission
        self._reuse_until = self._clock.seconds() + reuse_s


def _listing_error(error: RedisError) -> RelayError:
    if is_forbidden(error):
        return Denied("cannot list the histories in Redis; add +scan to relay's ACL user")
    return Unavailable(f"cannot list the histories in Redis: {error}")
