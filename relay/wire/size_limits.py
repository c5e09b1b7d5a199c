"""The names of the limits on a message's size, with which an error tells its reader what to raise."""

from __future__ import annotations

from typing import Final

FIRST_FRAME_LIMIT: Final = "the fixed limit of a first message"
NODE_LIMIT: Final = "limits.frame_bytes_max"
BUDGET_LIMIT: Final = "user_budget.frame_bytes_max"
WEBSOCKET_LIMIT: Final = "the listener's websocket.message_bytes_max"
DATAGRAM_LIMIT: Final = "the size of a UDP datagram"
CLIENT_LIMIT: Final = "the client's option frame_bytes_max"


def describe_excess(unit: str, size: int, bytes_max: int, limit_name: str) -> str:
    """Return the text of the error for a ``unit``, such as a frame, that exceeds a limit."""
    return f"the {unit} has {size} bytes; at most {bytes_max} are allowed ({limit_name})"
