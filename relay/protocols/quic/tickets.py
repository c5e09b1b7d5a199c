"""Single-use session tickets for QUIC (RFC 8446 section 8.1).

Using a ticket removes it, so an attacker cannot replay a client's first packets and the early data in them. Tickets
live in this process's memory. After a restart, or on another worker, a ticket is unknown. The client then needs a full
handshake, and replay remains impossible.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.util.bounded_table import BoundedTable

if TYPE_CHECKING:
    from aioquic.tls import SessionTicket


class Tickets:
    """Stores up to ``tickets_max`` tickets, evicting the oldest. ``refused`` counts unknown and reused tickets."""

    def __init__(self, tickets_max: int) -> None:
        self.refused = 0
        self._tickets: BoundedTable[bytes, SessionTicket] = BoundedTable(tickets_max)

    def __len__(self) -> int:
        return len(self._tickets)

    def add(self, ticket: SessionTicket) -> None:
        """Store a ticket that was issued to a client."""
        self._tickets[ticket.ticket] = ticket

    def pop(self, label: bytes) -> SessionTicket | None:
        """Remove and return the ticket that a client presents, or return None if it is unknown."""
        ticket = self._tickets.pop(label, None)
        if ticket is None:
            self.refused += 1
        return ticket
