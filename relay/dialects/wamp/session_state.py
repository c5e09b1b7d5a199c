"""What a session that may be resumed keeps over its connections.

WAMP's clients do not acknowledge. They answer pings, and who answers one has all that was written before it:

    frames ─▶ ping ─▶ frames …          one ping is under way at a time, the next follows its answer
    ◀── pong ── all up to the ping count as received

What came after the last answered ping is written again after a resume: events, that is. An answer or a call that comes
twice is a violation for clients; these are written once, and lost with the connection that broke under them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.dialects.wamp.broker import Broker
    from relay.dialects.wamp.dealer import Dealer
    from relay.dialects.wamp.requests import PendingRequests
    from relay.dialects.wamp.session_procedures import SessionProcedures


class WampSessionState:
    """A ``Memory``, with the parts of the machine that go on. ``token``: what the client shows to come back.

    ``place``: of the newest frame written on this connection, among all of the session; ``seen``: on any.
    """

    __slots__ = ("_asked", "_received", "_seen", "broker", "dealer", "own", "place", "requests", "token")

    def __init__(self, broker: Broker, dealer: Dealer, own: SessionProcedures, requests: PendingRequests) -> None:
        self.broker = broker
        self.dealer = dealer
        self.own = own
        self.requests = requests
        self.token = ""
        self.place = 0
        self._seen = 0
        self._received = 0
        self._asked: int | None = None

    @property
    def received(self) -> int:
        """As ``Memory``."""
        return self._received

    def resumed(self) -> None:
        """There is another connection, and the next frame is the first that ``received`` does not count."""
        self.place = self._received
        self._asked = None

    def takes(self, message: Message) -> bool:
        """Whether the next frame of the session is to be written."""
        self.place += 1
        if self.place > self._seen:
            self._seen = self.place
            return True
        return message.kind == kinds.EVENT

    def skip(self, frames: int) -> None:
        """So many have no form here."""
        self.place += frames
        self._seen = max(self._seen, self.place)

    def ask(self) -> bool:
        """Whether to write a ping now; its answer counts for all before it."""
        if self._asked is not None:
            return False
        self._asked = self.place
        return True

    def answered(self) -> bool:
        """A ping was answered; True: there is more to ask for."""
        if self._asked is not None:
            self._received, self._asked = self._asked, None
        return self.place > self._received
