"""A simulated client that resumes its session like an SDK, with both sides retransmitting missed frames."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from relay.test.support.fixtures.core import Core, FakeClient
from relay.wire import kinds
from relay.wire.handshake import Resume, Welcome, read
from relay.wire.message import Message


class ReconnectingClient:
    """A client that reconnects to whichever node ``core()`` returns, and resumes its session there.

    Attributes:
        welcome: The first welcome frame that it received.
        lost: Whether a later welcome reported that the session no longer exists.
    """

    def __init__(self, user: str, core: Callable[[], Core]) -> None:
        self.user = user
        self.welcome: Welcome | None = None
        self.lost = False
        self.resumed = 0
        self.is_connected = False
        """Whether the current connection works and has completed its handshake."""
        self.client: FakeClient | None = None
        self.cores: list[Core] = []
        """The nodes that it has connected to, in order."""
        self._core = core
        self._seq = self._received = 0
        self._sent: list[tuple[int, str, object, dict[str, Any]]] = []

    @property
    def session(self) -> str:
        """The session ID, or "" before the first welcome."""
        return "" if self.welcome is None else self.welcome.session

    def connect(self) -> None:
        """Open a new connection and send the handshake request."""
        hello: dict[str, object] = {"user": self.user, "device": "phone", "features": ["resume"]}
        if self.welcome is not None:
            hello["resume"] = Resume(self.welcome.session, self.welcome.secret, self._received)
        self.cores.append(self._core())
        self.client = FakeClient(self.cores[-1])
        self.client.send(kinds.HELLO, "", hello, seq=0)

    def drop(self) -> FakeClient:
        """Break the connection without notifying the node, and return it. The frames in flight are lost."""
        guest = self.client
        assert guest is not None
        guest.peer.broken = True
        self.client = None
        self.is_connected = False
        return guest

    def send(self, kind: int, name: str = "", body: object = None, **more: Any) -> None:
        """Send a session frame now, or after resuming if the client is disconnected."""
        self._sent.append((kind, name, body, {"seq": 0, **more}))
        if self.is_connected and self.client is not None and self.client.peer.closed is None:
            self.client.send(kind, name, body, **self._sent[-1][3])

    def ask(self, kind: int, name: str = "", body: object = None, **more: Any) -> int:
        """Send a request, and return its sequence number."""
        self._seq += 1
        self.send(kind, name, body, seq=self._seq, **more)
        return self._seq

    def read(self) -> Iterator[Message]:
        """Yield the session frames and any goodbye that have arrived. Welcomes and pings are handled here."""
        guest = self.client
        while guest is not None and guest is self.client and guest.inbox and not self.lost:
            message = guest.inbox.pop(0)
            if message.kind >= kinds.SESSION_KIND_MIN:
                self._received += 1
            else:
                self._received += message.get(kinds.SKIPPED, 0)

            if message.kind == kinds.WELCOME:
                self._handle_welcome(guest, read(message, Welcome))
            elif message.kind == kinds.PING:
                guest.send(kinds.PONG, seq=message.seq, received=self._received)
            else:
                yield message

    def _handle_welcome(self, guest: FakeClient, welcome: Welcome) -> None:
        if self.welcome is not None and not welcome.resumed:
            self.lost = True
            return

        self.resumed += welcome.resumed
        self.welcome = self.welcome or welcome
        self.is_connected = True
        for kind, name, body, more in self._sent[welcome.received :]:
            if guest.peer.closed is None:
                guest.send(kind, name, body, **more)
