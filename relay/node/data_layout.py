"""Says whether a node shares its data with others, and locates a cluster's files in its data directory.

A node refuses to start if it would ignore those files, for example because its configuration has lost the ``cluster``
section.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from relay.config import Config
from relay.errors import ConfigError

CLUSTER_DIRECTORY: Final = "cluster"
SLOTS_DIRECTORY: Final = "slots"
RECOVERING_DIRECTORY: Final = "cluster.recovering"
"""Where ``relay cluster recover`` builds the directory that replaces ``CLUSTER_DIRECTORY``."""


def slots_directory(data: str) -> Path:
    """Return the directory of the cluster's SQLite replicas, and of data that waits to be imported."""
    return Path(data) / CLUSTER_DIRECTORY / SLOTS_DIRECTORY


def has_replicated_data(data: str) -> bool:
    """Return whether a data directory holds a cluster's histories and queues, or data that waits to be imported."""
    directory = slots_directory(data)
    return any(any(directory.glob(pattern)) for pattern in ("*.db", "*.db.part", "*.backup"))


def is_replicated(config: Config) -> bool:
    """Return whether the node keeps its histories and queues in Raft groups instead of in its own store.

    A single-node cluster normally uses the node's own store. However, if the cluster used to have more nodes, or was
    restored or recovered, its data is already in Raft groups. In that case, the node continues to use the Raft groups.
    """
    return config.cluster is not None and (not config.cluster.alone or has_replicated_data(config.data))


def has_other_nodes(config: Config) -> bool:
    """Return whether the node is configured to work with other nodes."""
    if config.cluster is not None:
        return not config.cluster.alone
    return any(section is not None for section in (config.redis, config.mesh, config.bus))


def has_separate_stores(config: Config) -> bool:
    """Return whether the node exchanges messages with other nodes, but shares no store with them."""
    if config.cluster is not None or config.store.kind == "redis":
        return False
    return has_other_nodes(config)


def check_data_directory(config: Config) -> None:
    """Raise ``ConfigError`` if the data directory holds data that the node would ignore."""
    data = Path(config.data)
    if (data / RECOVERING_DIRECTORY).exists() and not (data / CLUSTER_DIRECTORY).exists():
        raise ConfigError(f"`relay cluster recover {data}` was interrupted; run it again")
    if config.cluster is None and has_replicated_data(config.data):
        raise ConfigError(
            f"{data / CLUSTER_DIRECTORY} holds a cluster's histories and queues, but the configuration has no "
            f"`cluster` section. Add it; if the other nodes are lost, run `relay cluster recover {data}` first. To "
            "start without that data, move the directory away"
        )
    if config.store.kind == "redis" and (data / config.store.file).exists():
        raise ConfigError(
            f"store.kind is redis, but {data / config.store.file} may still hold data. Stop all nodes and run `relay "
            "store move-to-redis`. To start without that data, move the file away"
        )
