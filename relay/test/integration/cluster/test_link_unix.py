"""Tests for cluster links over Unix sockets, which workers on the same host use."""

from __future__ import annotations

import tempfile
from functools import partial
from secrets import token_bytes

from twisted.internet.endpoints import serverFromString

from relay.cluster.links.frames import BULK
from relay.cluster.links.handshake import MESSAGES
from relay.cluster.links.transport import AcceptFactory, TcpTransport
from relay.test.support.fixtures.links import Receiver, accept_any_hello, hello_factory
from relay.test.support.fixtures.reactor import ReactorTestCase
from relay.test.support.polling import until_twisted


class UnixLinkTests(ReactorTestCase):
    def test_links(self):
        """Two nodes link by socket path, both for Raft and for messages."""
        folder = self.enterContext(tempfile.TemporaryDirectory())  # Trial's own can be too long for a socket's path.
        paths = {node: f"{folder}/{node}" for node in (1, 2)}

        def transport(node: int, purpose: int = 1) -> TcpTransport:
            links = TcpTransport(
                self.reactor,
                b"s",
                hello_factory(node, address=f"unix:{paths[node]}"),
                accept_any_hello,
                lambda _: None,
                lambda *_: None,
                lambda: 0.0,
                token_bytes,
                purpose=purpose,
            )
            links.set_receiver(Receiver())
            self.addCleanup(links.stop)
            return links

        async def body() -> None:
            nodes = {node: transport(node) for node in paths}
            for node, path in paths.items():
                nodes[node].siblings[MESSAGES] = transport(node, MESSAGES)
                port = await serverFromString(self.reactor, f"unix:{path}").listen(AcceptFactory(nodes[node]))
                self.addCleanup(port.stopListening)
            for own in (nodes[1], nodes[1].siblings[MESSAGES]):
                own.add(2, f"unix:{paths[2]}")
            for links in nodes.values():
                links.start()
                links.siblings[MESSAGES].start()
            pairs = [(nodes[1], nodes[2]), (nodes[1].siblings[MESSAGES], nodes[2].siblings[MESSAGES])]
            for one, two in pairs:
                for source, target, number in ((one, two, 2), (two, one, 1)):
                    await until_twisted(self.reactor, partial(source.send, number, BULK, b"frame"))
                    receiver = target.receiver
                    assert isinstance(receiver, Receiver)
                    while ("received", 3 - number, b"frame") not in receiver.told:
                        await self.later(0.005)

        self.drive(body)
