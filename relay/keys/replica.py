"""A key-value store in one process: its client, its clock for leases, and its procedures.

The log of a store is a Raft group, a stream in Redis, or a file on a single node. The *default keys* are served under
``$raft``, and share their space with relay's own tables.

A *key group* is a store of its own, under ``$keys.GROUP``. It holds none of relay's tables, so its state machine
enforces the quota exactly, unless the keys already exceed it (see ``key_quota.limits_to_replicate``).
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
from relay.keys.procedures import ChangeMembers, ClusterProcedures, KeyValueProcedures, LogProcedures
from relay.wire.key_groups import procedure_prefix

Provide = Callable[[object, str], object]
"""Exposes an object's procedures to clients, under a prefix."""
DescribeLog = Callable[[], dict[str, object]]
"""Returns the part of a store's status that describes its log."""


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


class KeyReplica:
    """This process's copy of a store. ``KeyValueClient`` describes the last three arguments.

    Args:
        settings: This process's limits on writes and watches.
        limits: The limits that this process sets while it leads, or None to leave them as they are.
    """

    def __init__(
        self,
        machine: KeyValueMachine,
        log: IRaftGroup,
        clock: IReactorTime,
        settings: ClusterKeys,
        limits: Limits | None,
        read_epoch: EpochReader,
        documents_percent: Callable[[], int] = lambda: 100,
        is_importing: Callable[[], bool] = lambda: False,
    ) -> None:
        self.keys = KeyValueClient(
            machine,
            log,
            clock,
            write_timeout_s=settings.write_timeout_s,
            writes_max=settings.writes_max,
            watches_max=settings.watches_max,
            documents_percent=documents_percent,
            is_importing=is_importing,
            read_epoch=read_epoch,
        )
        self.lease_clock = LeaseClock(machine, self.keys, clock, limits)

    def stop(self) -> None:
        """Stop expiring leases."""
        self.lease_clock.stop()


class DefaultKeysReplica(KeyReplica):
    """This process's copy of the default keys."""

    def provide_procedures(
        self, provide: Provide, describe_log: DescribeLog, change_members: ChangeMembers | None = None
    ) -> None:
        """Pass the ``$raft`` procedures to ``provide``. ``change_members`` is as for ``ClusterProcedures``."""

        def status() -> dict[str, object]:
            return {**describe_log(), **self.keys.statistics()}

        provide(KeyValueProcedures(self.keys), "")
        provide(ClusterProcedures(self.keys, status, change_members), "")


class KeyGroupReplica(KeyReplica):
    """This process's copy of a key group.

    Args:
        group: The group's settings, or None if this node only replicates it for others. It then expires the
            leases while it leads, but leaves the limits as they are.
        settings: The limits that ``group`` does not include.
    """

    def __init__(
        self,
        machine: KeyValueMachine,
        log: IRaftGroup,
        clock: IReactorTime,
        group: KeyGroup | None,
        settings: ClusterKeys,
        read_epoch: EpochReader,
    ) -> None:
        self._group = group
        self._limits = None if group is None else group.with_other_limits(settings).limits()
        super().__init__(machine, log, clock, settings, self._limits, read_epoch)

    def provide_procedures(self, provide: Provide, describe_log: DescribeLog) -> None:
        """Pass the group's procedures to ``provide``. The group must be configured."""
        assert self._group is not None and self._limits is not None
        name = self._group.name

        def status() -> dict[str, object]:
            return {"group": name, **describe_log(), **self.keys.statistics()}

        provide(KeyGroupProcedures(self.keys, status, self._limits), procedure_prefix(name))
