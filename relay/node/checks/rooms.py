"""Checks that the deployment can keep the checkpoints of the room classes that have ``@checkpointed``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.config import Config
from relay.errors import ConfigError
from relay.node.data_layout import has_separate_stores
from relay.wire.key_groups import DEFAULT_GROUP

if TYPE_CHECKING:
    from relay.core.rooms.room_types import RoomTypes


def check_checkpoints(config: Config, classes: RoomTypes) -> None:
    """Raise ``ConfigError`` if a class asks for checkpoints that would not outlive its node."""
    obstacle = _find_obstacle(config)
    for room_type in classes.by_pattern.values():
        if room_type.checkpoint_s and obstacle:
            raise ConfigError(f"the room {room_type.room_class.__name__} has @checkpointed, but {obstacle}")


def _find_obstacle(config: Config) -> str:
    if has_separate_stores(config):
        return "these nodes share no store from which another could recover it; use a cluster or store.kind: redis"
    if config.store.kind == "memory" and config.cluster is None:
        return "store.kind: memory would lose its checkpoints with the node; use store.kind: sqlite"
    group = config.rooms.key_group
    if group != DEFAULT_GROUP and all(settings.name != group for settings in config.key_groups):
        return f"rooms.key_group is {group}, which this node does not have; add it to key_groups"
    return ""
