"""The names of key groups, and of the procedures through which clients use them.

The group is part of the procedure's name, as in ``$keys.orders.put``, and not an argument, so that a permission can
cover one group.
"""

from __future__ import annotations

import re
from typing import Final

from relay.errors import BadName

NAMESPACE: Final = "$keys"
DEFAULT_GROUP: Final = "default"
"""The keys that every node has. Their procedures are in ``DEFAULT_NAMESPACE``."""
DEFAULT_NAMESPACE: Final = "$raft"

_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,62}")


def is_group_name(name: str) -> bool:
    """Return whether ``name`` is valid. It becomes part of a file's name, which may be case-insensitive."""
    return _NAME.fullmatch(name) is not None


def check_group_name(name: str) -> None:
    """Raise ``BadName`` unless ``name`` is valid."""
    if not is_group_name(name):
        raise BadName(
            f"{name!r} is not a valid name for a key group; use up to 63 lower-case letters, digits, - and _, "
            "and start with a letter"
        )


def procedure_prefix(group: str) -> str:
    """Return the first segments of the names of a group's procedures. Raises ``BadName``."""
    check_group_name(group)
    return DEFAULT_NAMESPACE if group == DEFAULT_GROUP else f"{NAMESPACE}.{group}"
