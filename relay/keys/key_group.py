"""One key group in one process: its client, its clock for leases, and its ``$keys.GROUP.…`` procedures.

A key group is a key-value store of its own. Its log is a Raft group, a stream in Redis, or a file on a single node.
It holds none of relay's tables, so its state machine enforces the quota exactly, unless the keys already exceed it
(see ``key_quota.limits_to_replicate``).
"""

from __future__ import annotations

from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime

from relay import app
from relay.config.cluster import ClusterKeys
from relay.config.key_groups import KeyGroup
from relay.interfaces import IRaftGroup
from relay.keys.kv.commands import Limits, Operation, Result, SetLimits
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import EpochReader, KeyValueClient
from relay.keys.lease_clock import LeaseClock
from relay.keys.procedures import KeyValueProcedures, LogProcedures
from relay.wire.key_groups import procedure_prefix


@app.route("")
class KeyGroupProcedures(KeyValueProcedures, LogProcedures):
    """The procedures of a key group. They are those of ``$raft``, without the changes of membership."""

    def __init__(self, keys: KeyValueClient, status: Callable[[], dict[str, object]], limits: Limits) -> None:
        KeyValueProcedures.__init__(self, keys)
        LogProcedures.__init__(self, keys, status)
        self._limits = limits

    async def _write(self, operation: Operation, client: int = 0, seq: int = 0, ack: int = 0) -> Result:
        # The leader sets the limits only a moment after its election, and a new group must not be overfilled meanwhile.
        state = self._keys.state
        is_unused = not state.keys and not state.keys.history  # After a restore, its revision need not be 0.
        if is_unused and state.limits != self._limits:
            await self._keys.execute(SetLimits(self._limits))
        return await super()._write(operation, client, seq, ack)


class KeyGroupReplica:
    """This process's copy of a key group.

    Args:
        settings: The group's settings, or None if this node only replicates it for others. It then expires the
            leases while it leads, but leaves the limits as they are.
        other_limits: The limits that ``settings`` do not include.
        read_epoch: As for ``KeyValueClient``.
    """

    def __init__(
        self,
        machine: KeyValueMachine,
        log: IRaftGroup,
        clock: IReactorTime,
        settings: KeyGroup | None,
        other_limits: ClusterKeys,
        read_epoch: EpochReader | None = None,
    ) -> None:
        self.keys = KeyValueClient(
            machine,
            log,
            clock,
            write_timeout_s=other_limits.write_timeout_s,
            writes_max=other_limits.writes_max,
            watches_max=other_limits.watches_max,
            read_epoch=read_epoch,
        )
        self._settings = settings
        self._limits = None if settings is None else settings.with_other_limits(other_limits).limits()
        self._lease_clock = LeaseClock(machine, self.keys, clock, self._limits)

    def provide_procedures(
        self, provide: Callable[[object, str], object], describe_log: Callable[[], dict[str, object]]
    ) -> None:
        """Pass the group's procedures and their prefix to ``provide``. The group must be configured."""
        assert self._settings is not None and self._limits is not None
        name = self._settings.name

        def status() -> dict[str, object]:
            return {"group": name, **describe_log(), **self.keys.statistics()}

        provide(KeyGroupProcedures(self.keys, status, self._limits), procedure_prefix(name))

    def stop(self) -> None:
        """Stop expiring leases."""
        self._lease_clock.stop()
