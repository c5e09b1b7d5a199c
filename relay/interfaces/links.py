"""What the core and the routing layer know of the links between nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from relay.wire.message import Message

OnReply = Callable[[Message | None], object]
"""Receives each reply to a call, or None if the providing node is lost."""
LoadKey = tuple[int, str]
"""The key under which the calls to one procedure on one node are counted.

It consists of the node, as a bitmask with one bit set, and the name or pattern under which the procedure is registered.
"""


@runtime_checkable
class ConfirmingTransport(Protocol):
    """An ``INodeTransport`` whose frames pass through a server, such as Redis, that confirms each of them."""

    def when_accepted(self, node: int, callback: Callable[[bool], object]) -> None:
        """Call ``callback`` with whether the server has accepted the frame that was just sent to ``node``."""
