"""A read-only status report of a Raft node."""

from __future__ import annotations

import msgspec

from relay.cluster.raft.confchange import Configuration, Members
from relay.cluster.raft.state import RaftState
from relay.cluster.raft.types import LEADER, HardState, SoftState


class Status(msgspec.Struct, frozen=True):
    """A copy of a Raft node's state at one moment."""

    id: int
    hard_state: HardState
    soft_state: SoftState
    applied: int
    lead_transferee: int
    configuration: Configuration
    progress: Members
    """Copies of each member's progress, ordered by ID. Empty except on a leader."""


def status_of(raft: RaftState) -> Status:
    """Return the current status of ``raft``."""
    return Status(
        raft.id,
        raft.hard_state(),
        raft.soft_state(),
        raft.log.applied,
        raft.lead_transferee,
        raft.configuration,
        {node: progress.clone() for node, progress in raft.progress.items()} if raft.role == LEADER else {},
    )
