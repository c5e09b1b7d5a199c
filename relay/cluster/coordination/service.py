"""Sets up the key-value store, elections and ``$raft`` procedures on one node."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime

from relay.cluster.coordination.cluster_epoch import read_cluster_epoch
from relay.cluster.multiraft.manager import MultiRaft
from relay.config.cluster import Cluster
from relay.core.rpc.local_access import create_guard
from relay.interfaces import IRaftGroup
from relay.keys.key_quota import with_shared_space
from relay.keys.kv.machine import KeyValueMachine
from relay.keys.kv_client import KeyValueClient
from relay.keys.procedures import PREFIX, ChangeMembers
from relay.keys.raft_elections import RaftElections
from relay.keys.replica import DefaultKeysReplica, Provide
from relay.keys.shared_tables import ReplicatedTables

if TYPE_CHECKING:
    from relay.core.hub import Hub

KV_GROUP: Final = 1
"""The number of the Raft group that replicates the key-value store."""
NOT_STARTED: Final = "the cluster has not started yet: this node is waiting for all other founding voters"


class CoordinationService:
    """Owns the key-value state machine and everything built on it.

    Attributes:
        machines: The state machines to replicate, by Raft group.
        keys, elections: None until ``start`` is called.
    """

    def __init__(self, config: Cluster, hub: Hub, shared: ReplicatedTables | None = None) -> None:
        self._shared_tables = shared
        self.machine = KeyValueMachine()
        # Typed as Any because ``kv_client`` declares the interface at run time, where mypy cannot see it.
        self.machines: dict[int, Any] = {KV_GROUP: self.machine}
        self.keys: KeyValueClient | None = None
        self.elections: RaftElections | None = None
        self._config = config
        self._hub = hub
        self._replica: DefaultKeysReplica | None = None
        self._set_access(NOT_STARTED)

    def start(
        self,
        groups: MultiRaft,
        clock: IReactorTime,
        provide: Provide,
        is_importing: Callable[[], bool],
        change_members: ChangeMembers,
    ) -> None:
        """Make the store available to applications and clients, once the Raft groups are running."""
        group = groups.groups[KV_GROUP]
        settings = self._config.keys
        replica: DefaultKeysReplica = DefaultKeysReplica(
            self.machine,
            group,
            clock,
            settings,
            with_shared_space(settings.limits()),
            read_epoch=lambda: read_cluster_epoch(replica.keys),
            documents_percent=lambda: self._hub.config.limits.realm_documents_percent,
            is_importing=is_importing,
        )
        self._replica = replica
        keys = self.keys = replica.keys
        if self._shared_tables is not None:
            self._shared_tables.start(keys)
        self.elections = RaftElections(keys, f"node.{group.node}", settings.election_ttl_s, settings.candidacies_max)

        replica.provide_procedures(provide, partial(self.describe_log, group), change_members)
        self._set_access("")

    def stop(self) -> Deferred[None]:
        """Resign from all elections. Call this before the Raft group stops.

        Return a Deferred that fires when the resignations have finished.
        """
        if self._shared_tables is not None:
            self._shared_tables.stop()
        if self._replica is not None:
            self._replica.stop()
        return succeed(None) if self.elections is None else self.elections.stop()

    def refuse_calls(self) -> None:
        """Close the ``$raft`` procedures. They outlast ``stop``, because plugins may use them while they stop."""
        self._set_access("the node is stopping")

    def _set_access(self, rejection_reason: str) -> None:
        """Enable or disable the ``$raft`` procedures.

        ``rejection_reason`` is the error message with which to reject calls, or "" to accept them.
        """
        self._hub.system_procedure_guards[PREFIX] = create_guard(self._hub, PREFIX, self._config.api, rejection_reason)

    def describe_log(self, group: IRaftGroup) -> dict[str, object]:
        """Return the part of a key-value store's status that describes its Raft group."""
        status: dict[str, object] = attrs.asdict(group.status())
        status["role"] = str(status["role"]).removeprefix("State").lower()
        return {
            "cluster": self._config.name,
            "leading": group.leading,
            **status,
            "addresses": {str(peer.node): peer.address for peer in self._config.peers},
        }
