"""Divides a shared capacity among clients, so that no single client can use all of it.

Each client may use a percentage of the capacity that the other clients leave free. For example, with a limit of 90%,
one busy client leaves a tenth of the capacity free. A second busy client can use 90% of that tenth, which leaves a
hundredth. Fixed, equal shares would be simpler, but they would waste most of the capacity in the common case that a
single back end is the only client.
"""

from __future__ import annotations

from relay.wire.message import Message


def client_of(user: str, session: str) -> str:
    """Return the key under which a client's usage is counted. All sessions of a user have the same key.

    An empty key stands for usage that belongs to no client. Such usage is limited only by the total capacity.
    """
    return f"user {user}" if user else session


def sender_of(message: Message) -> str:
    """Return the key under which the usage of ``message``'s sender is counted."""
    return "" if message.sender is None else client_of(message.sender.user, message.sender.session)


class FairShare:
    """Tracks each client's usage of a shared capacity. ``used`` is the total usage of all clients."""

    def __init__(self, percent: int) -> None:
        self.used = 0
        self._percent = percent
        self._usage_by_client: dict[str, int] = {}

    def is_used_up(self, client: str, capacity: int) -> bool:
        """Return whether ``client`` has used up its share of the total ``capacity``."""
        usage = self._usage_by_client.get(client, 0)
        available = capacity - self.used + usage
        return usage > 0 and 100 * usage >= self._percent * available

    def add(self, client: str, amount: int) -> None:
        """Add ``amount``, which may be negative, to a client's usage."""
        self.used += amount
        usage = self._usage_by_client.pop(client, 0) + amount
        if client and usage:
            self._usage_by_client[client] = usage
