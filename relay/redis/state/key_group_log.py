"""The command log of a key group in Redis.

The leader of the default keys is chosen among all processes. A key group's leader must be a process that has the
group, or its leases would never expire. Each such process therefore lists itself beside the group's log.
"""

from __future__ import annotations

import math
from typing import Final

from twisted.internet.interfaces import IReactorTime

from relay.errors import RelayError
from relay.keys.kv.machine import KeyValueMachine
from relay.redis.client import RedisClient
from relay.redis.lua_files import read_lua
from relay.redis.state.command_log import TAG, RedisCommandLog
from relay.redis.state.keyspace import PRELUDE
from relay.redis.state.poller import INTERVAL_S
from relay.redis.state.roster import Roster, choose_assignee
from relay.util.node_ids import NodeId

_LIST_PROCESSES: Final = PRELUDE + read_lua("command_log/list_processes")


class KeyGroupLog(RedisCommandLog):
    """Keeps ``machine`` up to date with the log of the key group ``group``."""

    def __init__(
        self, client: RedisClient, names: str, machine: KeyValueMachine, roster: Roster, clock: IReactorTime, group: str
    ) -> None:
        super().__init__(client, names, machine, roster, clock, tag=f"{TAG}.{group}")
        self._processes: dict[str, NodeId] = {}  # by the ID of their run
        self._listed_at_s = -math.inf

    async def _find_leader(self) -> NodeId:
        roster = self._roster
        if self._clock.seconds() - self._listed_at_s >= INTERVAL_S:
            # A process that is wrongly taken for dead lists itself again.
            dead = self._processes.keys() - roster.holders - {roster.holder}
            try:
                rows = await self._keyspace.run(_LIST_PROCESSES, roster.holder, roster.node, *dead)
            except RelayError:
                self._set_leader(0)  # An outage must not count against the leases.
                raise
            self._processes = {holder.decode(): int(node) for holder, node in zip(rows[::2], rows[1::2], strict=True)}
            self._listed_at_s = self._clock.seconds()

        alive = {node for holder, node in self._processes.items() if holder in roster.holders}
        return choose_assignee(self.tag, alive & roster.nodes)
