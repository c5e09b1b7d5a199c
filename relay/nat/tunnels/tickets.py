"""The tickets of carriers. A ticket is a secret that also names the process which has the carrier."""

from __future__ import annotations

import base64
from collections.abc import Callable
from typing import Final

from relay.util.node_ids import NodeId

PROCESS_BYTES: Final = 8
SECRET_BYTES: Final = 16
"""With the process number, this makes the 32 characters for which the handshake has space."""


def create_ticket(process: NodeId, random_bytes: Callable[[int], bytes]) -> str:
    """Return a ticket for a new carrier in ``process``."""
    return base64.urlsafe_b64encode(process.to_bytes(PROCESS_BYTES) + random_bytes(SECRET_BYTES)).decode()


def issuer_of(ticket: str | bytes) -> NodeId:
    """Return the process that a ticket names, or 0 if the ticket is empty or malformed."""
    try:
        return int.from_bytes(base64.urlsafe_b64decode(ticket)[:PROCESS_BYTES])
    except ValueError:
        return 0
