"""The state that a resumable WAMP session keeps across connections.

WAMP clients do not acknowledge messages. Instead, a pong proves that everything sent before its ping has arrived::

    frames ─▶ ping ─▶ frames …          only one ping is in flight at a time
    ◀── pong                            all frames before the ping now count as received

A *session frame* is a message to the client that relay counts, so that the message can be replayed.

When a client resumes its session, the events that were sent after the last answered ping are replayed. Clients treat a
duplicate result or invocation as a protocol violation, so a session with an unconfirmed one cannot be resumed.

A replayed event can get a new publication ID, because no ID is kept with an unacknowledged publication that has no
history.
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
    from relay.dialects.wamp.uris import Spelling


class WampSessionState:
    """The ``SessionState`` of a WAMP client.

    It also holds the client's broker, dealer, session procedures and pending requests, so that the next connection can
    take them over when the client resumes.

    Attributes:
        token: The token with which the client resumes.
        position: The position within the session of the last frame written on this connection.
        _last_unrepeatable: The position of the last frame that was written and is no event.
    """

    __slots__ = (
        "_last_unrepeatable",
        "_ping_position",
        "_received",
        "broker",
        "dealer",
        "position",
        "requests",
        "session_procedures",
        "spelling",
        "token",
    )

    def __init__(
        self,
        broker: Broker,
        dealer: Dealer,
        procedures: SessionProcedures,
        requests: PendingRequests,
        spelling: Spelling,
    ) -> None:
        self.broker = broker
        self.dealer = dealer
        self.session_procedures = procedures
        self.requests = requests
        self.spelling = spelling
        self.token = ""
        self.position = 0
        self._last_unrepeatable = 0
        self._received = 0
        self._ping_position: int | None = None

    @property
    def received(self) -> int:
        """The number of session frames that a pong has confirmed."""
        return self._received

    @property
    def may_have_lost_frames(self) -> bool:
        """Whether a frame that cannot be replayed is unconfirmed, so that the client might wait for it for ever."""
        return self._last_unrepeatable > self._received

    def can_receive(self, message: Message) -> bool:
        """Return whether the client can be sent a direct message or a call when it resumes."""
        return self.dealer.provides(message.name)

    def wait_for_reply(self, message_id: bytes) -> None:
        """Acknowledge this publication only when the core replies. Implements ``AcknowledgesOnEcho``."""
        self.broker.cancel_early_ack(int.from_bytes(message_id))

    def resumed(self) -> None:
        """Prepare for the core to replay the session frames, starting with the oldest that no pong has confirmed."""
        self.position = self._received
        self._ping_position = None

    def count_frame(self, message: Message) -> None:
        """Count the next session frame."""
        self.position += 1
        if message.kind != kinds.EVENT:
            self._last_unrepeatable = self.position

    def skip(self, frames: int) -> None:
        """Count ``frames`` session frames that could not be encoded for WAMP."""
        self.position += frames

    def should_ping(self) -> bool:
        """Return whether to send a ping now.

        If so, also record how many frames the ping's pong will confirm.
        """
        if self._ping_position is not None:
            return False
        self._ping_position = self.position
        return True

    def record_pong(self) -> bool:
        """Record a pong. Return True if frames were sent after its ping, so that another ping is needed."""
        if self._ping_position is not None:
            self._received = self._ping_position
            self._ping_position = None
        return self.position > self._received
