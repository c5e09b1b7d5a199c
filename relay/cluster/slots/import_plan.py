"""The imports that a new cluster must finish before it serves histories, queues and persistent sessions.

The *founding voters* are the nodes that bootstrap the cluster. Each one that has data to import announces this in the
link handshake. The *plan* consists of one key for each of these nodes in the replicated key-value store. The keys are
created in the same transaction as the slot map, which assigns data to Raft groups. A node that sees the slot map
therefore always sees the plan too.

The nodes then import their data in the order of their node numbers, and record their progress in their keys. No client
can write until all imports have finished. The imported histories therefore cannot conflict with new publications, and
can keep their epochs and offsets.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from relay.errors import Unavailable
from relay.keys.kv import internal_keys
from relay.keys.kv.commands import Put
from relay.util.node_ids import NodeId

if TYPE_CHECKING:
    from relay.keys.kv_client import KeyValueClient

FEATURE: Final = "import"
"""The string in ``Hello.features`` with which a node announces, in the link handshake, that it has data to import."""
PREFIX: Final = f"{internal_keys.PREFIX}import."


class PlannedImport(msgspec.Struct, frozen=True):
    """The state of one node's import.

    Attributes:
        nonce: A random number. If the import restores a backup, the new epochs of the histories are derived from it.
        origin: The ID of the imported data, once the import has started.
    """

    nonce: int
    origin: int = 0
    percent: int = 0
    finished: bool = False


def find_importers(features: Mapping[int, Collection[str]], voters: Sequence[int]) -> list[int]:
    """Return the voters that have announced an import. Raises ``Unavailable`` if a voter's features are unknown."""
    for node in voters:
        if node not in features:
            raise Unavailable(f"waiting for node {node}, which may have data to import")
    return [node for node in voters if FEATURE in features[node]]


def put_plan(node: NodeId, state: PlannedImport) -> Put:
    """Return the key-value transaction step that stores the state of ``node``'s import."""
    return Put(f"{PREFIX}{node}", msgspec.json.encode(state))


def planned_imports(keys: KeyValueClient) -> dict[int, PlannedImport]:
    """Return the planned imports, by node."""
    return {
        int(pair.key.removeprefix(PREFIX)): msgspec.json.decode(pair.value, type=PlannedImport)
        for pair in keys.state.keys.with_prefix(PREFIX)
    }


def unfinished_imports(keys: KeyValueClient) -> dict[int, PlannedImport]:
    """Return the imports that the cluster is waiting for, in order.

    An import is left out if its node has been removed from the cluster.
    """
    status = keys.group.status()
    members = {*status.voters, *status.outgoing, *status.learners}
    return {node: plan for node, plan in sorted(planned_imports(keys).items()) if not plan.finished and node in members}
