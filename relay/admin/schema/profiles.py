"""Schema of ``node.profile``, which shows where a running node spends its time."""

from __future__ import annotations

from typing import Annotated, Final

from relay.admin.schema.base import NODE_FIELD, FromNodes, Operation, Reply, Request, bytes_field, field

SECONDS_MAX: Final = 120.0


class TakeProfile(Request, frozen=True, kw_only=True):
    """Request to profile a node."""

    seconds: Annotated[float, field(1, "how long to profile; the node is slower meanwhile", gt=0, le=SECONDS_MAX)] = (
        10.0
    )
    node: Annotated[str, NODE_FIELD] = ""

    def expected_duration_s(self) -> float:
        """Return the length of the profile."""
        return self.seconds


class ProcessProfile(Reply, frozen=True, kw_only=True):
    """The profile of one process."""

    worker: Annotated[int, field(1, "number of the worker; 0 on a node without workers")]
    seconds: Annotated[float, field(2, "the time that it covers; less than requested if the node began to stop")]
    data: Annotated[bytes, bytes_field(3, "a file for Python's `pstats` module, compressed with gzip")]


class ProfilesTaken(FromNodes, frozen=True, kw_only=True):
    """The profiles of a node's processes."""

    profiles: Annotated[tuple[ProcessProfile, ...], field(1, "one for each worker", "all")]


PROFILE: Final = Operation(
    name="node.profile",
    about="Profile the node with cProfile for a while, and return the statistics.",
    request=TakeProfile,
    reply=ProfilesTaken,
    permission="admin",
    is_idempotent=True,
    nodes="process",
)
