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
"""Of 4 MB: what is under way, in the client's kernel and in ours, is less than 1.2 MB; without a bound it is all."""


@implementer(ILocalProvider)
class Moves:
    """A handler in the node that notes who pushes what."""

    def __init__(self, moves: list[tuple[str, bytes]]) -> None:
        self._moves = moves

    def pull(self, session: Session, message: Message, answer: IResponder) -> None:
        """Nobody asks."""

    def push(self, session: Session, message: Message) -> None:
        """Note it."""
        self._moves.append((session.user, message.body))


class Stalled(TestCase):
    """One node for all transports."""

    timeout = 60

    async def setUp(self):  # type: ignore[override]  # trial waits for it
        """Listen."""
        self.folder = tempfile.mkdtemp(prefix="relay")
        self.addCleanup(shutil.rmtree, self.folder)
        self.node = ClientNode(reactor, self.folder)
        await self.node.start(tls=True)
        self.addCleanup(self.node.stop)

    def say(self, number: int, **fields: Any) -> None:
        """A state, by code in the node."""
        body = b"%d %s" % (number, b"." * STATE_BYTES)
        named = {kinds.FIELD_NUMBERS[name]: value for name, value in fields.items()}
        self.node.router.channels.send("default", Message(kinds.PUBLISH, "arena", body, fields=named))

    async def stall(self, scheme: str, states: int = STATES, **fields: Any) -> tuple[list[int], int]:
        """The numbers that a client gets that reads nothing while so many states pass, and how many it is told of."""
        arrived: list[int] = []
        gaps: list[int] = []
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        client: Client = await connect(reactor, self.node.url(scheme), user="slow", on_gap=gaps.append, options=options)
        await client.subscribe("arena", lambda event: arrived.append(int(event.body.split()[0])))
        self.say(0, **fields)
        while not arrived:
            await self.node.turn()
        transport: Any = client._driver._adapter.transport  # type: ignore[union-attr]
        below = transport._transport
        below.pauseProducing()
        for number in range(1, states + 1):
            self.say(number, **fields)
            if number % 10 == 0:
                await self.node.turn()
        below.resumeProducing()
        while len(arrived) + sum(gaps) <= states:
            await self.node.turn()
        await client.close()
        self.assertEqual(arrived, sorted(set(arrived)))
        return arrived, sum(gaps)

    async def test_stalled_client_gets_newest_state(self) -> None:
        """By the key alone, whatever the policy: over TCP, TLS, WebSocket, both, and the secure channel."""
        for scheme in ("tcp", "tls", "ws", "wss", "secure"):
            arrived, _ = await self.stall(scheme, conflation_key="state")
            self.assertEqual(arrived[-1], STATES, scheme)
            self.assertLess(len(arrived), ARRIVE_MAX, scheme)

    async def test_unacknowledged_pushes_reach_handler(self) -> None:
        """Pushes without an answer reach code in the node, over datagrams too; too large a one is refused here."""
        moves: list[tuple[str, bytes]] = []
        refused: list[str] = []
        self.node.hub.local["arena.move"] = Moves(moves)
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        for scheme in ("tcp", "ws", "udp", "quic"):
            client: Client = await connect(
                reactor,
                self.node.url(scheme),
                user=scheme,
                options=options,
                on_notice=lambda name, error: refused.append(name),
            )
            told = await client.push("arena.move", b"left", ack=False, flags=("unreliable",), ttl_ms=200)
            self.assertIs(told, None)
            while len(moves) < 1:
                await self.node.turn()
            self.assertEqual(moves.pop(), (scheme, b"left"))
            if scheme == "udp":
                await client.push("arena.move", b"x" * 5000, ack=False, flags=("unreliable",))
                self.assertEqual(refused, ["arena.move"])
            await client.close()
        self.assertEqual(moves, [])

    async def test_oversized_unreliable_message_is_reported_as_skipped(self) -> None:
        """A client over UDP is told that something unreliable was left out; the session goes on, and can be resumed."""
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
            self.node.router.channels.send("default", message)
        while not (arrived and gaps):
            await self.node.turn()
        self.assertEqual((arrived, gaps), ([b"small"], [1]))
        self.node.break_connections("ann")
        while states[-1] != ("ready", True):
            await self.node.turn()
        await client.close()

    async def test_close_is_quick_on_every_transport(self) -> None:
        """Over whatever transport, also those that have no end of their own."""
        options = ClientOptions(tls=TlsFiles(ca=self.node.certificate))
        for scheme in ("tcp", "udp", "udps", "kcp", "quic"):
            took: list[float] = []
            for _ in range(3):  # the best of them: this process may stall
                client: Client = await connect(reactor, self.node.url(scheme), options=options)
                await client.publish("x", 1)
                began = reactor.seconds()
                await client.close()
                took.append(reactor.seconds() - began)
            self.assertLess(min(took), 1.0, scheme)

    async def test_messages_without_key_all_arrive(self) -> None:
        """Messages without a key arrive, each."""
        arrived, left_out = await self.stall("tcp", 40)
        self.assertEqual((len(arrived), left_out), (41, 0))
