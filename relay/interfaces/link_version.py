"""The version of everything that nodes tell each other, and what a node does about one whose version differs.

The version is the same for every kind of link: TCP, Redis and a bus. Each node announces the newest and the oldest
version that it speaks. Two nodes are *incompatible* if they have none in common, and then exchange no messages:

- A starting node looks for incompatible nodes before it opens its data, and exits if it finds one. See
  ``Deployment.find_incompatible_nodes``.
- A running node ignores an incompatible node, and reports it through ``IncompatibleNodes``.

A release that can be rolled out node by node may raise ``LINK_VERSION``. One that cannot raises both numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final

from relay.interfaces.problems import Problem
from relay.util.bounded_table import BoundedTable

LINK_VERSION: Final = 4
LINK_VERSION_MIN: Final = 4

REMEDY: Final = (
    "stop every node of the older release, and then start the new one (see `relay docs deployment/upgrading`)"
)
NAMES_MAX: Final = 8
"""The maximum number of incompatible nodes that are remembered, and named in a message."""
FORGET_S: Final = 15.0
"""How long an incompatible node is reported after its last sign of life, by default."""


def is_compatible(version: int, least: int) -> bool:
    """Return whether this release shares a link version with a node that speaks those from ``least`` to ``version``."""
    return min(version, LINK_VERSION) >= max(least, LINK_VERSION_MIN)


def describe_incompatible(nodes: Collection[str]) -> str:
    """Return the cause and the remedy. Each of ``nodes`` is a phrase such as ``node 3 at 10.0.0.3``."""
    names = ", ".join(sorted(nodes)[:NAMES_MAX])
    if len(nodes) > NAMES_MAX:
        names += f" and {len(nodes) - NAMES_MAX} more"
    return f"a release of relay that cannot run beside this one is running on {names}; {REMEDY}"


class IncompatibleNodes:
    """Remembers the incompatible nodes that a running node has met lately, and reports them as one problem.

    Args:
        forget_s: How long a node is reported after the last call to ``record``.
    """

    def __init__(self, now_s: Callable[[], float], forget_s: float = FORGET_S) -> None:
        self._now_s = now_s
        self._forget_s = forget_s
        self._seen_at_s: BoundedTable[str, float] = BoundedTable(NAMES_MAX)

    def record(self, node: str) -> None:
        """Record a sign of life from ``node``, which is a phrase as for ``describe_incompatible``."""
        self._seen_at_s.put_newest(node, self._now_s())

    def forget(self, node: str) -> None:
        """Stop reporting ``node``, because it is known to have stopped or to have been upgraded."""
        self._seen_at_s.pop(node, None)

    def names(self) -> list[str]:
        """Return the phrases of the nodes that are being reported."""
        cutoff_s = self._now_s() - self._forget_s
        return [node for node, seen_at_s in self._seen_at_s.items() if seen_at_s > cutoff_s]

    def problems(self) -> Iterator[Problem]:
        """Yield the problem, if there is one. It leaves this node ready."""
        nodes = self.names()
        if nodes:
            yield Problem(
                "version", describe_incompatible(nodes), public_message=describe_incompatible(["another node"])
            )
