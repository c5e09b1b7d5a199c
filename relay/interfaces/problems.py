"""Describes a condition of a node that an operator should know about, such as a full disk."""

from __future__ import annotations

from typing import Final, Literal, get_args

import msgspec

ProblemKind = Literal[
    "application",
    "capacity",
    "catching-up",
    "clock",
    "config-source",
    "damage",
    "disk",
    "divergence",
    "dropped",
    "duplicate-id",
    "durability",
    "eviction",
    "founding",
    "import",
    "key-group",
    "listener",
    "majority",
    "missing-node",
    "overload",
    "postgres",
    "redis",
    "removed",
    "threads",
    "version",
]
"""The kinds of problem. They are used as metric labels and in alert rules, so they must not be renamed."""
PROBLEM_KINDS: Final[tuple[ProblemKind, ...]] = get_args(ProblemKind)


class Problem(msgspec.Struct, frozen=True):
    """A current problem of a node. Services report these from ``NodeService.problems``.

    Attributes:
        message: The cause and the remedy, in one line. ``/readyz`` shows it without authentication, so it must not
            contain secrets or clients' data.
        unready: Whether load balancers should stop sending clients to the node.
        public_message: Replaces ``message`` in ``/readyz``, if that has to name a realm.
    """

    kind: ProblemKind
    message: str
    unready: bool = False
    public_message: str = ""

    def describe_publicly(self) -> dict[str, object]:
        """Return what anybody may see of the problem."""
        return {"kind": self.kind, "message": self.public_message or self.message, "unready": self.unready}


CONNECTING_TO_REDIS: Final = Problem("redis", "connecting to Redis", unready=True)
"""The first attempt to connect is under way. This is part of every start, so it is not logged as a warning."""
