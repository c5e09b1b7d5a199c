"""The persistent identity of a node's data directory.

It lets the cluster distinguish a restarted node from one whose disk was wiped. It is stored in ``identity.json`` in the
cluster directory::

    {"version": 2, "cluster": "…", "node": 3, "incarnation": "32 hexadecimal digits",
     "founders": [1, 2, 3], "used": true, "known": {"1": "…", "2": "…"}}

    incarnation  A random ID that is generated when the directory is created, and sent in every handshake.
    known        The incarnation of every node that this node has ever met. A node that returns with a different
                 incarnation is refused, because it has lost its disk, and with it the record of its Raft votes and
                 acknowledgements.
    used         Whether the Raft log has ever been written to. If it has, an empty log means that the log was deleted.
    founders     The voters that bootstrapped the cluster. Set after the bootstrap, or when this node joins.
    level        The cluster's feature level (see ``feature_level``). A release that lacks it refuses the directory.
    roster       Identifies a cluster that was founded by discovery (see ``membership.founding``). A founder has it
                 before ``founders``, from the moment of its pledge.
    barred_by    The founders of a running cluster that this node met while it was waiting to found one.

All parent directories are synced before the file is first written. Otherwise a power failure could lose one of those
directories, and the file with it.

**Bootstrap.** A configured voter with an empty directory does not participate until it has completed a handshake with
all other configured voters. This protects against a voter whose disk was wiped: any node that knew its old incarnation
refuses the handshake. If all the voters are new, they record each other's incarnations and the cluster starts.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from relay.cluster.feature_level import SUPPORTED_LEVEL
from relay.errors import ConfigError
from relay.util.atomic_write import atomic_write, sync_parents
from relay.util.node_ids import NodeId

FILE: Final = "identity.json"
VERSION: Final = 2
VERSION_MIN: Final = 1
"""Stored by relay 1.1: version 1, until the cluster had a feature level."""
INCARNATION_BYTES: Final = 16
KNOWN_NODES_MAX: Final = 256
"""The maximum number of nodes whose incarnations are recorded.

Clusters are small, but the record grows over time because a node whose disk was wiped must rejoin under a new ID.
"""


@attrs.define
class NodeIdentity:
    """The contents of ``identity.json``. Methods that change it save the file before they return."""

    path: Path
    cluster: str
    node: int
    incarnation: bytes
    founders: tuple[int, ...] = ()
    used: bool = False
    peer_incarnations: dict[int, bytes] = attrs.field(factory=dict)
    level: int = 0
    roster: str = ""
    barred_by: tuple[int, ...] = ()

    @property
    def incarnation_number(self) -> int:
        """The incarnation as a 128-bit integer."""
        return int.from_bytes(self.incarnation, "big")

    def refusal(self, node: NodeId, incarnation: bytes) -> str:
        """Return the reason to refuse a node with this ID and incarnation, or '' to accept it."""
        recorded = self.peer_incarnations.get(node)
        if recorded is not None and recorded != incarnation:
            old = recorded.hex()[:8]
            new = incarnation.hex()[:8]
            return (
                f"node {node} came back with another data directory ({new}…, known {old}…): remove it from the "
                "cluster, and add it as a learner under a new id"
            )
        if recorded is None and len(self.peer_incarnations) >= KNOWN_NODES_MAX:
            return f"node {node} is new, but the limit of {KNOWN_NODES_MAX} known nodes has been reached"
        return ""

    def record_peer(self, node: NodeId, incarnation: bytes) -> None:
        """Record the incarnation of a node after a handshake."""
        if self.peer_incarnations.get(node) != incarnation:
            self.peer_incarnations[node] = incarnation
            self.save()

    def record_founders(self, founders: Iterable[int]) -> None:
        """Record the founding voters, when the cluster is bootstrapped or this node joins it."""
        self.founders = tuple(sorted(founders))
        self.save()

    def record_pledge(self, roster: str, other_founders: Mapping[int, bytes]) -> None:
        """Record that this node will found a cluster only with the nodes that have these incarnations."""
        self._commit(roster=roster, peer_incarnations=dict(other_founders))

    def record_founding(self, founders: Iterable[int], roster: str) -> None:
        """Record the cluster that this node has founded or joined."""
        self._commit(founders=tuple(sorted(founders)), roster=roster)

    def record_bar(self, founders: Iterable[int]) -> None:
        """Record that a cluster with these founders exists already, so that this node never founds one."""
        self._commit(barred_by=tuple(founders))

    def _commit(self, **changes: Any) -> None:
        """Save changes before they take effect, so that no hello announces what a crash could undo."""
        attrs.evolve(self, **changes).save()
        for name, value in changes.items():
            setattr(self, name, value)

    def mark_used(self) -> None:
        """Record that the log is in use."""
        if not self.used:
            self.used = True
            self.save()

    def record_level(self, level: int) -> None:
        """Record the cluster's feature level."""
        if level > self.level:
            self.level = level
            self.save()

    def save(self) -> None:
        """Write the file, durably. Raises OSError."""
        content = {
            "version": VERSION,
            "cluster": self.cluster,
            "node": self.node,
            "incarnation": self.incarnation.hex(),
            "founders": list(self.founders),
            "used": self.used,
            "known": {str(node): incarnation.hex() for node, incarnation in sorted(self.peer_incarnations.items())},
            "level": self.level,
        }
        if self.roster or self.barred_by:
            content |= {"roster": self.roster, "barred_by": list(self.barred_by)}
        atomic_write(self.path, json.dumps(content, indent=1).encode() + b"\n")


def load_identity(directory: Path, cluster: str, node: NodeId, random_bytes: Callable[[int], bytes]) -> NodeIdentity:
    """Load the identity of ``directory``, or create one if it has none.

    Raises:
        ConfigError: The file is unreadable, or belongs to another cluster or node.
    """
    path = directory / FILE
    try:
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if not path.exists():
            sync_parents(directory)
            identity = NodeIdentity(path, cluster, node, random_bytes(INCARNATION_BYTES))
            identity.save()
            return identity
        content = json.loads(path.read_text("utf-8"))
    except OSError as error:
        raise ConfigError(f"{error.filename or path}: {error.strerror or error}") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None

    identity = _parse(path, content)
    if identity.cluster != cluster:
        raise ConfigError(
            f"cluster.name: {directory} belongs to cluster {identity.cluster!r}, but the configuration says {cluster!r}"
        )
    if identity.node != node:
        raise ConfigError(
            f"cluster.node: {directory} belongs to node {identity.node}, but the configuration says {node}"
        )
    if identity.level > SUPPORTED_LEVEL:
        raise ConfigError(
            f"{directory} belongs to a cluster at feature level {identity.level}, but this relay supports only level "
            f"{SUPPORTED_LEVEL}: upgrade relay"
        )
    return identity


def _parse(path: Path, content: Any) -> NodeIdentity:
    try:
        if content["version"] not in range(VERSION_MIN, VERSION + 1):
            raise ConfigError(f"{path}: version {content['version']}, this relay reads {VERSION}")
        return NodeIdentity(
            path=path,
            cluster=str(content["cluster"]),
            node=int(content["node"]),
            incarnation=bytes.fromhex(content["incarnation"]),
            founders=tuple(int(node) for node in content["founders"]),
            used=bool(content["used"]),
            peer_incarnations={int(node): bytes.fromhex(digits) for node, digits in content["known"].items()},
            level=int(content.get("level", 0)),
            roster=str(content.get("roster", "")),
            barred_by=tuple(int(node) for node in content.get("barred_by", ())),
        )
    except (KeyError, TypeError, ValueError, AttributeError) as error:
        raise ConfigError(f"{path}: not a valid node identity file: {error}") from None
