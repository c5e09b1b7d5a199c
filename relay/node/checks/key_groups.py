"""Checks the ``key_groups`` list."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.errors import BadName
from relay.node.data_layout import has_separate_stores
from relay.wire.key_groups import DEFAULT_GROUP, check_group_name


def check_key_groups(config: Config) -> Iterator[str]:
    """Check that the names are valid and distinct, and that the deployment has a key-value store."""
    if config.key_groups and has_separate_stores(config):
        yield "key_groups: these nodes share no key-value store; use store.kind: redis or a cluster"

    names = [group.name for group in config.key_groups]
    for index, name in enumerate(names):
        try:
            check_group_name(name)
        except BadName as error:
            yield f"key_groups[{index}].name: {error}"
        if name == DEFAULT_GROUP:
            yield f"key_groups[{index}].name: the group {DEFAULT_GROUP} always exists; choose another name"
        elif names.index(name) != index:
            yield f"key_groups[{index}].name: {name} is the name of key_groups[{names.index(name)}] too"
