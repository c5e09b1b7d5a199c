"""The limits on a message's size and depth, as errors describe them to their readers."""

from __future__ import annotations

from typing import Final

FIRST_FRAME_LIMIT: Final = "the fixed limit of a first message"
NODE_LIMIT: Final = "limits.frame_bytes_max"
BUDGET_LIMIT: Final = "user_budget.frame_bytes_max"
WEBSOCKET_LIMIT: Final = "the listener's websocket.message_bytes_max"
DATAGRAM_LIMIT: Final = "the size of a UDP datagram"
CLIENT_LIMIT: Final = "the client's option frame_bytes_max"
BODY_DEPTH: Final = 300
"""The nesting that every parser and serializer on a body's way can take. Each has its own limit beyond that."""


def describe_excess(unit: str, size: int, bytes_max: int, limit_name: str) -> str:
    """Return the text of the error for a ``unit``, such as a frame, that exceeds a limit."""
    return f"the {unit} has {size} bytes; at most {bytes_max} are allowed ({limit_name})"


def describe_fault(error: BaseException) -> str:
    """Return why a value could not be decoded or encoded, in words that its sender can act on."""
    if isinstance(error, RecursionError):
        return f"it is nested too deeply; use at most {BODY_DEPTH} levels"
    return str(error)
