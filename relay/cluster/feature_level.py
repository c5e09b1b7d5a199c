"""The cluster's feature level, which keeps new kinds of replicated data away from nodes that cannot apply them.

During a rolling upgrade, nodes that run different releases share one Raft log. Every node therefore announces the
highest level that it supports in its *hello*, the first message of the link handshake. Once all nodes support a level,
the leader of Raft group 1 writes that level to the key ``relay.level`` in the replicated key-value store. A node that
sees the key records the level in its identity file. From then on, it refuses links with nodes that support only a lower
level. The level never decreases.

A node must not *produce* a log entry, snapshot or frame that needs a given level until ``FeatureLevel.allows`` returns
True for that level. However, it must always be able to *consume* the data of every level that it supports, because
another node may learn about the new level first.

Every node that can link with this release supports ``BASE_LEVEL``, so only higher levels are negotiated.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Final

from relay.cluster.links.handshake import Hello
from relay.errors import RelayError
from relay.keys.kv.commands import Compare, Put, Result, Txn
from relay.keys.kv_client import KeyValueClient

BASE_LEVEL: Final = 5
"""The level at which a node acts if a lower one is stored, or none."""
SUPPORTED_LEVEL: Final = BASE_LEVEL
"""The highest level that this release can apply."""
FEATURE: Final = f"level {SUPPORTED_LEVEL}"
"""The string in ``Hello.features`` with which this node announces its supported level in the link handshake."""
LEVEL_KEY: Final = "relay.level"

_FEATURE: Final = re.compile(r"level ([0-9]{1,9})")


def level_of(hello: Hello) -> int:
    """Return the highest feature level that the sender of ``hello`` supports."""
    matches = [_FEATURE.fullmatch(feature) for feature in hello.features]
    return max((int(match[1]) for match in matches if match), default=0)


class FeatureLevel:
    """The feature level of the cluster, as far as this node knows.

    Attributes:
        active: The level that every member is known to support.
        on_raised: Called without arguments after ``active`` has increased.
    """

    def __init__(self, recorded: int) -> None:
        # Stored by relay 0.8: a level below the base level.
        self.active = max(recorded, BASE_LEVEL)
        self.on_raised: list[Callable[[], object]] = []

    def allows(self, level: int) -> bool:
        """Return whether this node may send data of ``level`` to the other nodes."""
        return self.active >= level

    def raise_to(self, level: int) -> None:
        """Adopt ``level`` if it is higher than the active one."""
        if level > self.active:
            self.active = level
            for callback in list(self.on_raised):
                callback()

    def refusal(self, hello: Hello) -> str:
        """Return the reason to refuse a link with the sender of ``hello``, or "" if it supports the active level."""
        supported = level_of(hello)
        if supported >= self.active:
            return ""
        return (
            f"node {hello.node} supports feature level {supported}, but the cluster already uses level {self.active}: "
            f"upgrade relay on node {hello.node}"
        )


class LevelNegotiation:
    """Keeps this node's feature level in step with the level in the replicated key-value store.

    While this node leads the store's Raft group, it also raises the stored level when all nodes support a higher one.

    Args:
        announced: Returns the supported level of each node that has a link to this one.
    """

    def __init__(self, level: FeatureLevel, keys: KeyValueClient, announced: Callable[[], Mapping[int, int]]) -> None:
        self._level = level
        self._keys = keys
        self._announced = announced
        self._proposing = False

    def poll(self) -> None:
        """Adopt the replicated level, and propose a higher one if all members support it."""
        pair = self._keys.state.keys.get(LEVEL_KEY)
        stored_level = int(pair.value) if pair is not None and pair.value.isdigit() else 0
        self._level.raise_to(min(stored_level, SUPPORTED_LEVEL))
        if self._level.allows(SUPPORTED_LEVEL) or self._proposing or not self._keys.group.leading:
            return

        status = self._keys.group.status()
        announced = self._announced()
        if status.applied < status.committed:
            return  # an entry that is not applied yet may add a member

        others = {*status.voters, *status.outgoing, *status.learners} - {status.node}
        common_level = min([SUPPORTED_LEVEL, *(announced.get(node, 0) for node in others)])
        if common_level > self._level.active:
            self._proposing = True
            unchanged = (
                Compare(LEVEL_KEY, "create", "=", 0) if pair is None else Compare(LEVEL_KEY, "value", "=", pair.value)
            )
            put = Put(LEVEL_KEY, b"%d" % common_level)
            self._keys.propose_unnumbered(Txn((put,), compare=(unchanged,)), self._proposed)

    def _proposed(self, result: Result, error: RelayError | None) -> None:
        self._proposing = False  # after a failure, the next poll tries again
