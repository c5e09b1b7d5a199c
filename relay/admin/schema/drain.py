"""Schema of the ``drain.*`` operations, which move clients to other nodes before a shutdown or maintenance."""

from __future__ import annotations

from typing import Annotated, Final, Literal, Self

import msgspec

from relay.admin.schema.base import NODE_FIELD, Operation, Reply, Request, field

OVER_S_DEFAULT: Final = 30.0
OVER_S_MAX: Final = 86_400.0
ADDRESS: Final = r"^$|^(tcp|tls|ws|wss|udp|kcp|quic|auto)://[^\u0000-\u0020\u007f-\u009f]+$"


class StartDrain(Request, frozen=True, kw_only=True):
    """Request to stop accepting clients and ask connected clients to move to another node."""

    over_s: Annotated[
        float, field(1, "spread the reconnects over this many seconds; 0: all at once", ge=0, le=OVER_S_MAX)
    ] = OVER_S_DEFAULT
    to: Annotated[
        str,
        field(
            2,
            "address that clients should reconnect to, such as wss://b.example; empty: they use their own list or "
            "a load balancer",
            pattern=ADDRESS,
            max_length=1000,
        ),
    ] = ""
    node: Annotated[str, NODE_FIELD] = ""


class ShowDrain(Request, frozen=True, kw_only=True):
    """Request for the progress of a drain."""

    node: Annotated[str, NODE_FIELD] = ""


class CancelDrain(Request, frozen=True, kw_only=True):
    """Request to cancel a drain and accept clients again."""

    node: Annotated[str, NODE_FIELD] = ""


class DrainShown(Reply, frozen=True, kw_only=True):
    """The progress of a drain."""

    state: Annotated[
        Literal["open", "draining", "drained"],
        field(1, "open: clients may connect; draining: they are leaving; drained: all have left"),
    ]
    total: Annotated[int, field(2, "clients that were connected at the start", "sum")] = 0
    left: Annotated[int, field(3, "clients that are still connected", "sum")] = 0
    started_at_ms: Annotated[int, field(4, "when it started, Unix time in ms; 0: the node is open", "least")] = 0
    until_at_ms: Annotated[int, field(5, "when the last client is asked to leave, Unix time in ms", "most")] = 0
    waiting: Annotated[
        int, field(6, "disconnected sessions that can still be resumed, on this node or another", "sum")
    ] = 0

    def finalized(self) -> Self:
        """Set the state from the number of clients left on all workers, because some workers finish before others."""
        if self.state == "open":
            return self
        return msgspec.structs.replace(self, state="draining" if self.left else "drained")


START_DRAIN: Final = Operation(
    name="drain.start",
    about="Stop accepting clients, and ask connected clients to move to another node.",
    request=StartDrain,
    reply=DrainShown,
    permission="admin",
    is_idempotent=True,
    nodes="process",
)
SHOW_DRAIN: Final = Operation(
    name="drain.show",
    about="Show how many clients are still connected to a draining node.",
    request=ShowDrain,
    reply=DrainShown,
    permission="read",
    is_idempotent=True,
    nodes="process",
)
FOLLOW_DRAIN: Final = Operation(
    name="drain.follow",
    about="Follow a drain until all clients have left, or it is cancelled.",
    request=ShowDrain,
    reply=DrainShown,
    permission="read",
    is_idempotent=True,
    is_streaming=True,
)
CANCEL_DRAIN: Final = Operation(
    name="drain.cancel",
    about="Accept clients again; those not yet asked to leave stay connected.",
    request=CancelDrain,
    reply=DrainShown,
    permission="admin",
    is_idempotent=True,
    nodes="process",
)
