"""Connects the two ends of an encrypted link in memory."""

from __future__ import annotations

from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure

from relay.cluster.links.frames import BULK
from relay.cluster.links.link import IncomingLink, OutgoingLink
from relay.errors import RemoteProtocolError
from relay.test.support.fixtures.links import accept_any_hello, handshake_side, hello_factory

FRAME_BYTES_MAX = 4 << 20


class Pair:
    """A link between two nodes. It records the bytes in ``passed``, and the delivered frames in ``delivered``."""

    def __init__(
        self, secrets: tuple[bytes, bytes] = (b"s", b"s"), nodes: tuple[int, int] = (1, 2), shakes: bool = True
    ) -> None:
        a, b = nodes
        self.delivered: list[bytes] = []
        self.close_reasons: list[str] = []
        self.outgoing = OutgoingLink(
            handshake_side(secrets[0], hello_factory(a), accept_any_hello, b),
            (FRAME_BYTES_MAX,) * 3,
            lambda *_: None,
            self._lost,
        )
        self.incoming = IncomingLink(
            handshake_side(secrets[1], hello_factory(b), accept_any_hello),
            FRAME_BYTES_MAX,
            lambda *_: None,
            lambda node, frame: self.delivered.append(frame),
            self._lost,
        )
        self.wires = (StringTransport(), StringTransport())
        self.passed = (bytearray(), bytearray())
        self.incoming.makeConnection(self.wires[1])
        self.outgoing.makeConnection(self.wires[0])
        if shakes:
            self.pump()

    def _lost(self, link: object, why: RemoteProtocolError | None) -> None:
        self.close_reasons.append(str(why) if why is not None else "")

    def pump(self) -> None:
        """Deliver pending bytes in both directions until none are left."""
        while any(wire.value() for wire in self.wires):
            for end, other in enumerate((self.incoming, self.outgoing)):
                data = self.take_output(end)
                self.passed[end].extend(data)
                if data:
                    other.dataReceived(data)

    def take_output(self, end: int = 0) -> bytes:
        """Remove and return the pending output of the dialler (0) or the acceptor (1)."""
        data: bytes = self.wires[end].value()
        self.wires[end].clear()
        return data

    def records(self, *frames: bytes) -> list[bytes]:
        """Send ``frames``, and return the bytes that the dialler writes for each."""
        records = []
        for frame in frames:
            assert self.outgoing.send(BULK, frame)
            records.append(self.take_output())
        return records

    def disconnect(self) -> list[str]:
        """Drop the connection, and return the reasons that the acceptor and the dialler report."""
        for link in (self.incoming, self.outgoing):
            link.connectionLost(Failure(ConnectionDone()))
        return self.close_reasons
