"""Tests that a stalled client receives the newest state instead of megabytes of stale, kernel-buffered messages."""

from __future__ import annotations

import shutil
import tempfile
from typing import Any

from twisted.internet import reactor
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from relay.client.options import ClientOptions, TlsFiles
from relay.client.tx import Client, connect
from relay.core.sessions.session import Session
from relay.interfaces import ILocalProvider, IResponder
from relay.test.support.servers.client_node import ClientNode
from relay.wire import kinds
from relay.wire.message import Message

STATES = 200
STATE_BYTES = 20_000
ARRIVE_MAX = 60
"""Of the 4 MB sent, less than 1.2 MB may be in flight in the two kernels' buffers."""


@implementer(ILocalProvider)
class PushRecorder:
    """A handler in the node that records each push and its sender."""

    def __init__(self, moves: list[tuple[str, bytes]]) -> None:
        self._moves = moves

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        pass

    def push(self, session: Session, message: Message) -> None:
        self._moves.append((session.user, message.body))


class StalledClientTests(TestCase):
    timeout = 60

    async def setUp(self):  # type: ignore[override]  # trial waits for it
        self.folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, self.folder)
        self.node = ClientNode(reactor, self.folder)
        await self.node.start(tls=True)
        self.addCleanup(self.node.stop)

    def publish_state(self, number: int, **fields: Any) -> None:
        body = b"%d %s" % (number, b"." * STATE_BYTES)
        named = {kinds.FIELD_NUMBERS[name]: value for name, value in fields.items()}
        self.node.router.channels.publish_in_realm("default", Message(kinds.PUBLISH, "arena", body, fields=named))

    async def stall(self, scheme: str, states: int = STATES, **fields: Any) -> tuple[list[int], int]:
        """Stall a client while states are published.

        Return the numbers it receives, and the count reported as skipped.
        """
        arrived: list[int] = []
        gaps: list[int] = []
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        client: Client = await connect(reactor, self.node.url(scheme), user="slow", on_gap=gaps.append, options=options)
        await client.subscribe("arena", lambda event: arrived.append(int(event.body.split()[0])))
        self.publish_state(0, **fields)
        while not arrived:
            await self.node.turn()
        transport: Any = client._driver._adapter.transport  # type: ignore[union-attr]
        below = transport._transport
        below.pauseProducing()
        for number in range(1, states + 1):
            self.publish_state(number, **fields)
            if number % 10 == 0:
                await self.node.turn()
        below.resumeProducing()
        while len(arrived) + sum(gaps) <= states:
            await self.node.turn()
        await client.close()
        self.assertEqual(arrived, sorted(set(arrived)))
        return arrived, sum(gaps)

    async def test_stalled_client_gets_newest_state(self) -> None:
        for scheme in ("tcp", "tls", "ws", "wss", "secure"):
            arrived, _ = await self.stall(scheme, conflation_key="state")
            self.assertEqual(arrived[-1], STATES, scheme)
            self.assertLess(len(arrived), ARRIVE_MAX, scheme)

    async def test_unacknowledged_pushes_reach_handler(self) -> None:
        moves: list[tuple[str, bytes]] = []
        refused: list[str] = []
        self.node.hub.local_providers["arena.move"] = PushRecorder(moves)
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        for scheme in ("tcp", "ws", "udp", "quic"):
            client: Client = await connect(
                reactor,
                self.node.url(scheme),
                user=scheme,
                options=options,
                on_notice=lambda name, error: refused.append(name),
            )
            result = await client.push("arena.move", b"left", ack=False, flags=("unreliable",), ttl_ms=200)
            self.assertIs(result, None)
            while len(moves) < 1:
                await self.node.turn()
            self.assertEqual(moves.pop(), (scheme, b"left"))
            if scheme == "udp":
                await client.push("arena.move", b"x" * 5000, ack=False, flags=("unreliable",))
                self.assertEqual(refused, ["arena.move"])
            await client.close()
        self.assertEqual(moves, [])

    async def test_oversized_unreliable_message_is_reported_as_skipped(self) -> None:
        arrived: list[bytes] = []
        gaps: list[int] = []
        states: list[tuple[str, bool]] = []
        client: Client = await connect(
            reactor,
            self.node.url("udp"),
            user="ann",
            on_gap=gaps.append,
            on_state=lambda changed: states.append((changed.state, changed.resumed)),
        )
        await client.subscribe("arena", lambda event: arrived.append(event.body))
        for body in (b"x" * 5000, b"small"):
            message = Message(kinds.PUBLISH, "arena", body, flags=kinds.UNRELIABLE)
            self.node.router.channels.publish_in_realm("default", message)
        while not (arrived and gaps):
            await self.node.turn()
        self.assertEqual((arrived, gaps), ([b"small"], [1]))
        self.node.break_connections("ann")
        while states[-1] != ("ready", True):
            await self.node.turn()
        await client.close()

    async def test_close_is_quick_on_every_transport(self) -> None:
        """This includes the datagram transports, which have no close of their own."""
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        for scheme in ("tcp", "udp", "udps", "kcp", "quic"):
            durations: list[float] = []
            for _ in range(3):  # use the fastest, because this process may stall
                client: Client = await connect(reactor, self.node.url(scheme), options=options)
                await client.publish("x", 1)
                began = reactor.seconds()
                await client.close()
                durations.append(reactor.seconds() - began)
            self.assertLess(min(durations), 1.0, scheme)

    async def test_messages_without_key_all_arrive(self) -> None:
        arrived, skipped = await self.stall("tcp", 40)
        self.assertEqual((len(arrived), skipped), (41, 0))
