"""Keeps a single node's memberships in its key-value store.

The rows are those of a cluster's shared table, so backups and moves carry them along with the keys. They are read only
when the node starts. A change is applied in memory first, so that the disk gets the changes in the same order.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.core.channels.memberships import MEMBERS
from relay.errors import RelayError, Unavailable
from relay.util.log_throttle import LogThrottle

if TYPE_CHECKING:  # Most nodes never open the key-value store, so its modules are imported only on first use.
    from relay.keys.kv_client import KeyValueClient
    from relay.keys.shared_tables import ReplicatedTables

log = Logger()

Membership = tuple[str, str, str, str]
"""A realm, a user, a channel and a role."""


def read_memberships(keys: KeyValueClient) -> list[Membership]:
    """Return the stored memberships."""
    from relay.keys.kv.internal_keys import SHARED_PREFIX

    pairs = keys.state.keys.with_prefix(f"{SHARED_PREFIX}{MEMBERS}.")
    return [msgspec.json.decode(pair.value, type=Membership) for pair in pairs]


class StoredMemberships:
    """Implements ``MembershipStore``. ``open_keys`` is not called before the first change, and may raise."""

    def __init__(self, clock: IReactorTime, open_keys: Callable[[], KeyValueClient]) -> None:
        self._clock = clock
        self._open_keys = open_keys
        self._tables: ReplicatedTables | None = None
        self._log_throttle = LogThrottle(clock)

    async def write(self, name: str, value: bytes | None) -> None:
        """Write a row, and wait until it is on the disk. Raises ``Unavailable``."""
        try:
            await self._open_tables().put(MEMBERS, name, value)
        except RelayError as error:
            raise Unavailable(f"the change is not stored: {error}; try again", outcome="unknown") from None

    def write_soon(self, name: str, value: bytes | None) -> None:
        """Write a row in the background."""
        try:
            self._open_tables().want(MEMBERS, name, value)
        except RelayError as error:
            if self._log_throttle.check("write") is not None:
                log.warn("a restart will undo a change of a user's subscriptions: {error}", error=str(error))

    async def close(self) -> None:
        """Finish the background writes, and stop."""
        if self._tables is not None:
            await self._tables.flush()
            self._tables.stop()

    def _open_tables(self) -> ReplicatedTables:
        keys = self._open_keys()
        if self._tables is None:
            from relay.keys.shared_tables import ReplicatedTables

            self._tables = ReplicatedTables(self._clock, {})
            self._tables.start(keys)
        return self._tables
