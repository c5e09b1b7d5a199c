"""Room that many clients use, of which none may take all.

Each may hold a share of what the others leave: at 90 % one client leaves a tenth, two leave a hundredth. Equal parts
would idle most of the room where one client, a back end, is all that there is.
"""

from __future__ import annotations

from relay.wire.message import Message


def client_of(user: str, session: str) -> str:
    """Whose share it is: all sessions of a user have one. '': nobody's, which only the whole room limits."""
    return f"user {user}" if user else session


def sender_of(message: Message) -> str:
    """The client that has sent it."""
    return "" if message.sender is None else client_of(message.sender.user, message.sender.session)


class FairShare:
    """``held``: by all together."""

    def __init__(self, percent: int) -> None:
        self.held = 0
        self._percent = percent
        self._clients: dict[str, int] = {}

    def is_used_up(self, client: str, room: int) -> bool:
        """Whether ``client`` has its share of ``room``."""
        own = self._clients.get(client, 0)
        return own > 0 and 100 * own >= self._percent * (room - self.held + own)

    def add(self, client: str, amount: int) -> None:
        """It holds so much more, or less."""
        self.held += amount
        own = self._clients.pop(client, 0) + amount
        if client and own:
            self._clients[client] = own
