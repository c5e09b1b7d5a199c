"""Tests for the client's UDP connection, without sockets."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.options import SecureChannel
from relay.client.protocol.reconnect import parse
from relay.client.transports.udp import UdpConnection
from relay.wire import udp_packets as packets


class Runtime:
    """An event loop with a fixed time and fixed random bytes, whose timers never fire."""

    def now(self) -> float:
        return 1.0

    def call_at(self, at: float, call: Any) -> Any:
        return self

    def cancel(self) -> None:
        """Do nothing. The runtime also serves as its own timer handle."""

    def random_bytes(self, size: int) -> bytes:
        return bytes(range(size))


class ClientSideTests(SynchronousTestCase):
    def test_forged_datagrams_are_ignored(self):
        for secure in ("", "?key=first-use"):
            sent: list[bytes] = []
            closed: list[bool] = []
            line: Any = None  # nothing is to reach it
            runtime: Any = Runtime()
            connection = UdpConnection(
                parse(f"udp://192.0.2.1{secure}"),
                SecureChannel(),
                runtime,
                line,
                sent.extend,
                lambda: closed.append(True),  # noqa: B023 - this round's
            )
            connection.start()

            for forged in (
                bytes((packets.GONE,)),
                bytes((packets.GONE,)) + bytes(8),
                b"",
                bytes((packets.ACCEPT,)),
                packets.encode_accept(packets.Accept(b"whatever", b"12345678")),
                packets.encode_retry(b"whatever", bytes(range(24))),
                bytes((packets.PACKET,)) + bytes(40),
                packets.encode_hello(packets.Hello(bytes(range(8)))),
            ):
                connection.datagram(forged)
            self.assertEqual((len(sent), closed, connection.link), (1, [], None))

            connection.abort()
            self.assertEqual(closed, [True])
