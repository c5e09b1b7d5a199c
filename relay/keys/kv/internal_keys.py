"""The keys in which relay keeps its own state. Clients can neither read nor write them.

The ``DeleteClientKeys`` command skips the keys that are defined here. If two releases defined different keys, their
states would diverge when they apply that command. Therefore, do not add names to this module. Put any new internal key
under the existing prefix ``relay.internal.`` instead.
"""

from __future__ import annotations

from typing import Final

PREFIX: Final = "relay.internal."
SHARED_PREFIX: Final = "relay.shared."
CONFIG_PREFIX: Final = "relay.config."
_CLUSTER_KEYS: Final = ("relay.level", "relay.slots")
INTERNAL_PREFIXES: Final = (PREFIX, CONFIG_PREFIX, SHARED_PREFIX)


def is_internal(key: str) -> bool:
    """Return whether ``key`` belongs to relay."""
    return key.startswith(INTERNAL_PREFIXES) or key in _CLUSTER_KEYS


def covers_internal(prefix: str) -> bool:
    """Return whether the keys under ``prefix`` could include an internal key."""
    internal_names = (*_CLUSTER_KEYS, *INTERNAL_PREFIXES)
    return is_internal(prefix) or any(internal.startswith(prefix) for internal in internal_names)


def describes_cluster(key: str) -> bool:
    """Return whether ``key`` describes this particular cluster, and so must not be copied into another one."""
    return key.startswith(PREFIX) or key in _CLUSTER_KEYS
