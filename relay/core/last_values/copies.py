"""Replaces a part of the table of last values with a copy, at a start or after this process may have missed changes.

    the values of a Raft group                  come from this node's replica, after a start or a snapshot
    those of a group's in-memory histories      come from the table of the group's leader
    those of a secondary worker                 come from the table of worker 0
    those of the histories in Redis             come from Redis, if the node has a store of its own

Merging by time would not do. It cannot show that a value has been deleted, and a process that wakes up from a pause
stamps old publications with the present time.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.core.last_values.base import ChannelKey, record_of
from relay.errors import RelayError, Unavailable
from relay.interfaces.records import LastValue
from relay.util.bounded_table import BoundedTable
from relay.util.coroutines import start_coroutine
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.last_values.table import LastValueTable

log = Logger()

VALUES_PER_ITERATION: Final = 2000
"""The number of values that are copied in one reactor iteration."""
RETRY_S_MIN: Final = 0.25
RETRY_S_MAX: Final = 2.0
PAGE_BYTES: Final = 262_144
PAGE_WAIT_S: Final = 30.0
"""How long the rest of a copy is kept for a process that does not ask for the next page."""
COPIES_MAX: Final = 256
"""The number of copies that a process serves at once. A further one makes the oldest start again."""

Covers = Callable[[str, str], bool]
"""Takes a realm and a channel, and returns whether they belong to a part of the table."""
Page = tuple[list[LastValue], str]
"""Some values, and the token for the next page or ""."""


async def wait_for_deliveries(hub: Hub) -> None:
    """Wait until the publications in the fan-out queue have reached the table."""
    delivered: Deferred[None] = Deferred()
    hub.fan_out.run(lambda: hub.clock.callLater(0, delivered.callback, None))
    await delivered


class TablePart:
    """Keeps the last values of the channels that ``covers`` selects complete.

    Args:
        read: Returns all their values. It is repeated if it raises ``RelayError``.
        adopt: Applies a value or deletion of a channel without a history, given the time when the copy was requested.
        on_copied: Called whenever the part has become complete.

    Attributes:
        has_loaded: Whether a first copy has been adopted.
    """

    def __init__(
        self,
        hub: Hub,
        table: LastValueTable,
        covers: Covers,
        read: Callable[[], Awaitable[Sequence[LastValue]]],
        adopt: Callable[[LastValue, int], None] = lambda value, requested_ms: None,
        on_copied: Callable[[], None] = lambda: None,
    ) -> None:
        self.has_loaded = False
        self._hub = hub
        self._table = table
        self._adopt = adopt
        self._on_copied = on_copied
        self._covers = covers
        self._read = read
        self._is_outdated = True
        self._is_copying = False
        self._pause: Deferred[None] | None = None
        table.completeness.mark_stale_while(lambda: not self.is_complete)

    def invalidate(self) -> None:
        """Note that changes may have been missed, and fetch a new copy."""
        self._is_outdated = True
        if not self._is_copying:
            self._is_copying = True
            copying = start_coroutine(self._copy_until_current())
            copying.addErrback(lambda failure: log.failure("copying last values has failed", failure))
        self._end_pause()

    @property
    def is_complete(self) -> bool:
        """Whether a copy has been adopted, and no change has been missed since."""
        return not self._is_outdated and not self._is_copying

    def check(self) -> None:
        """Raise ``RelayError`` unless the part is complete."""
        if not self.is_complete:
            raise Unavailable("this node is still fetching last values")

    async def _copy_until_current(self) -> None:
        retry_s = RETRY_S_MIN
        while self._is_outdated:
            await wait_for_deliveries(self._hub)
            self._is_outdated = False
            try:
                await self._copy()
            except RelayError:
                # The node reports the outage that is behind this.
                if not self._is_outdated:
                    self._is_outdated = True
                    await self._pause_for(retry_s)
                retry_s = min(2 * retry_s, RETRY_S_MAX)

        self._is_copying = False
        self.has_loaded = True
        self._on_copied()

    async def _pause_for(self, delay_s: float) -> None:
        self._pause = Deferred()
        timer = self._hub.wheel.call_later(delay_s, self._end_pause)
        await self._pause
        timer.cancel()

    def _end_pause(self) -> None:
        pause, self._pause = self._pause, None
        if pause is not None:
            pause.callback(None)

    async def _copy(self) -> None:
        began_ms = int(self._hub.unix_time() * 1000)
        with self._table.recording_commits() as committed_meanwhile:
            values = await self._read()
            if self._is_outdated:
                return  # These values may be older than the table's, and another copy follows.

            copy: dict[ChannelKey, LastValue | None] = dict.fromkeys(self._table.list_channels())
            for value in values:
                key = value.realm, value.channel
                # If a channel has gained or lost a history, a replica can have a value of each kind.
                if copy.get(key) is None or not value.frame or self._table.fits_rule(value):
                    copy[key] = value

            for count, (key, copied) in enumerate(copy.items(), 1):
                if key not in committed_meanwhile and self._covers(*key):
                    value = copied or LastValue(*key, b"", 0)
                    if self._table.history_kind(value.channel):
                        self._adopt_from_history(value)
                    else:
                        self._adopt(value, began_ms)
                if count % VALUES_PER_ITERATION == 0:
                    await deferLater(self._hub.clock, 0)

    def _adopt_from_history(self, value: LastValue) -> None:
        cached = self._table.get(value.realm, value.channel)
        event = None if cached is None else cached.event
        if event is not None and (event.get(kinds.EPOCH), event.get(kinds.OFFSET)) == (value.epoch, value.offset):
            return

        self._table.replace(value, self._table.entry_of(value).event)


class TablePages:
    """Serves the committed values of this process's table to other processes, page by page."""

    def __init__(self, hub: Hub, table: LastValueTable) -> None:
        self._hub = hub
        self._table = table
        self._unsent: BoundedTable[str, list[ChannelKey]] = BoundedTable(COPIES_MAX)

    def next_page(self, token: str, covers: Covers) -> Page:
        """Return the page for ``token``, which is "" at first. Raises ``Unavailable`` if the token has expired."""
        channels = self._unsent.pop(token, None) if token else self._table.list_channels()
        if channels is None:
            raise Unavailable("copying the last values has taken too long")

        values = []
        size = 0
        for _ in range(min(len(channels), VALUES_PER_ITERATION)):
            key = channels.pop()
            if covers(*key):
                values.append(record_of(self._table.get_committed(*key)))
                size += len(values[-1].frame)
                if size >= PAGE_BYTES:
                    break
        if not channels:
            return values, ""

        next_token = os.urandom(8).hex()
        self._unsent[next_token] = channels
        self._hub.wheel.call_later(PAGE_WAIT_S, lambda: self._unsent.pop(next_token, None))
        return values, next_token


async def read_pages(request: Callable[[str], Awaitable[Page]]) -> list[LastValue]:
    """Return all the values of another process's ``TablePages``. Raises ``RelayError``."""
    values, token = await request("")
    while token:
        page, token = await request(token)
        values += page
    return values
