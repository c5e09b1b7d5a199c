"""Tests for peer-to-peer conversations between Python clients on both event loops, using a real node."""

from __future__ import annotations

import asyncio
import hashlib
import json
import random
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay import errors
from relay.bench.turn import TurnClient
from relay.client import aio, tx
from relay.client.api import Client
from relay.client.direct import manager
from relay.client.direct.conversation import Direct
from relay.client.events import Event
from relay.client.options import ClientOptions, DirectSettings
from relay.test.support.polling import until
from relay.test.support.scenarios.workers import connect_to_each_worker
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port

WAIT_S = 60.0
RELAYED = ClientOptions(direct=DirectSettings(attempts=False))
NOT_RESUMABLE = ClientOptions(direct=DirectSettings(attempts=False), resume=False)


def start_node(**config: Any) -> NodeProcess:
    """Start a node that has a STUN listener."""
    node = NodeProcess({"auth": {"allow_anonymous": True}, **config})
    address = f"udp:127.0.0.1:{free_port()}"
    node.config["listeners"].append({"name": "stun", "address": address, "transport": "stun"})
    return node.start()


class ConversationChecks:
    """The checks that run on both event loops. Subclasses implement ``connect`` and ``sleep``."""

    def __init__(self, case: SynchronousTestCase, url: str) -> None:
        self.case = case
        self.url = url
        self.clients: list[Client] = []

    async def connect(self, user: str, options: ClientOptions | None) -> Client:
        raise NotImplementedError

    async def sleep(self) -> None:
        raise NotImplementedError

    async def client(self, user: str, options: ClientOptions | None = None) -> Client:
        self.clients.append(await self.connect(user, options))
        return self.clients[-1]

    async def until(self, condition: Callable[[], object]) -> None:
        await until(condition, sleep=lambda seconds: self.sleep())

    async def pair(self, set_up: Callable[[Direct], object], options: ClientOptions | None = None) -> list[Direct]:
        """Return Ann's and Bob's ends of a new conversation. ``set_up`` is called with Bob's."""
        ann = await self.client("ann", options)
        bob = await self.client("bob", options)
        taken: list[Direct] = []

        def take(direct: Direct) -> None:
            set_up(direct)
            taken.append(direct)

        bob.on_direct(take)
        direct = await ann.direct("bob", info={"why": 1})
        await self.until(lambda: taken)
        return [direct, taken[0]]

    async def run_all(self) -> None:
        bad = self.check_refusals, self.check_invalid_signals, self.check_disconnect_fails_pending_call
        for check in (
            self.check_conversation,
            self.check_bulk_transfer,
            self.check_backpressure,
            self.check_limit_of_calls,
            self.check_early_message,
            self.check_early_message_survives_refusal,
            self.check_rejoin_in_a_new_session,
            self.check_close_during_an_interruption,
            self.check_lost_messages_are_an_error,
            self.check_other_user_cannot_rejoin,
            self.check_failure_reaches_the_other_side,
            *bad,
        ):
            try:
                await check()
            finally:
                while self.clients:
                    await self.clients.pop().close()

    async def check_conversation(self) -> None:
        """Pushes stay in order while the path changes, calls are answered, and closing delivers what was sent."""
        received: list[int] = []
        ann, bob = await self.pair(lambda direct: direct.on_push("n", lambda event: received.append(event.value)))
        self.case.assertEqual((ann.user, bob.user, bob.info), ("bob", "ann", {"why": 1}))
        bob.register("double", lambda pull: pull.value * 2)
        sent = 0
        while (ann.path, bob.path) != ("direct", "direct"):
            await ann.push("n", sent)
            sent += 1
        self.case.assertEqual((await ann.pull("double", 21)).value, 42)
        with self.case.assertRaises(errors.NoProvider):
            await bob.pull("double", 1)
        for number in range(sent, sent + 5000):
            ann.tell("n", number)
        await ann.push("n", sent + 5000)
        await ann.close()
        self.case.assertIsNone(await bob.wait_closed())
        self.case.assertEqual(received, list(range(sent + 5001)))
        with self.case.assertRaises(errors.ConnectionClosed):
            bob.tell("n", 1)

    async def check_bulk_transfer(self) -> None:
        """More data than the windows hold arrives intact on both paths. An oversized message is rejected."""
        for options, path in ((RELAYED, "node"), (None, "direct")):
            sent = hashlib.sha256()
            received = hashlib.sha256()
            ann, _ = await self.pair(lambda to: to.on_push("b", lambda event: received.update(event.value)), options)  # noqa: B023
            await self.until(lambda: ann.path == path)  # noqa: B023
            draw = random.Random(1)
            for size in (1, 1_000_000, *[200_000] * 25):
                sent.update(data := draw.randbytes(size))
                await ann.push("b", data, ack=False)
            await ann.push("b", b"")
            self.case.assertEqual(received.digest(), sent.digest())
            with self.case.assertRaises(errors.FrameTooLarge):
                ann.tell("b", bytes(ann.message_bytes_max))
            while self.clients:
                await self.clients.pop().close()

    async def check_backpressure(self) -> None:
        """A paused receiver fills the sender's window and then its queue. Everything arrives after it resumes."""
        received: list[bytes] = []
        ann, bob = await self.pair(
            lambda direct: direct.on_push("b", lambda event: received.append(event.value)), RELAYED
        )
        bob.pause()
        room = []
        with self.case.assertRaisesRegex(errors.Full, "direct.queue_bytes_max"):
            while True:
                room.append(ann.tell("b", bytes(100_000)))
        self.case.assertEqual((room[:3], set(room[3:])), ([True] * 3, {False}))
        await bob.push("other.way")
        self.case.assertEqual(received, [])
        bob.resume()
        await ann.room()
        await ann.push("end")
        self.case.assertEqual(len(received), len(room))

    async def check_early_message(self) -> None:
        """The callee's first message waits for the caller's callbacks, and arrives once even if two sessions accept."""
        ann = await self.client("ann")
        ended: list[Direct] = []

        async def greet(direct: Direct) -> None:
            direct.tell("hello", "first")
            await direct.wait_closed()
            ended.append(direct)

        for _ in range(2):
            (await self.client("bob")).on_direct(greet)
        received: list[Any] = []
        direct = await ann.direct("bob")
        direct.on_push("**", lambda event: received.append((event.value, event.sender_user)))
        await self.until(lambda: received)
        self.case.assertEqual(received, [("first", "bob")])

    async def check_early_message_survives_refusal(self) -> None:
        """A message that overtakes an invitation's response stays buffered when another invitation fails."""
        ann = await self.client("ann", RELAYED)
        bob = await self.client("bob", RELAYED)
        bob.on_direct(lambda direct: direct.tell("hello"))

        async def pull(name: str, body: Any, **options: Any) -> Event:
            reply = await ann.pull(name, body, **options)
            await self.until(lambda: any(b"hello" in event.message.body for event in calls._early_events))
            with self.case.assertRaises(errors.NoReceiver):
                await calls.call({"user": "nobody"}, WAIT_S)
            return reply

        calls = manager.ConversationManager(ann._driver, pull)
        received: list[Event] = []
        (await calls.call({"user": "bob"}, WAIT_S)).on_push("hello", received.append)
        await self.until(lambda: received)

    def cut_connection(self, direct: Direct) -> None:
        direct._driver._adapter.transport.abort()

    async def check_limit_of_calls(self) -> None:
        """Bob may answer one call at a time, and gets a second while he waits for Ann during the first."""
        ann, bob = await self.pair(lambda direct: None, ClientOptions(direct=RELAYED.direct, calls_max=1))

        async def call_again(call: object) -> None:
            with self.case.assertRaisesRegex(errors.LimitExceeded, "the other side is answering 1 calls"):
                await ann.call("second")

        async def ask_ann(call: object) -> None:
            await bob.call("question")

        ann.register("question", call_again)
        bob.register("first", ask_ann)
        bob.register("second", lambda call: None)
        await ann.call("first")

    async def check_rejoin_in_a_new_session(self) -> None:
        ann, bob = await self.pair(
            lambda direct: direct.register("who", lambda call: call.sender_session), NOT_RESUMABLE
        )
        old_session = bob.session
        await self.until(self.have_both_reported)
        self.cut_connection(ann)
        self.case.assertEqual((await ann.call("who")).value, bob.session)
        self.case.assertNotEqual(bob.session, old_session)
        await self.until(self.have_both_reported)

    async def have_both_reported(self) -> bool:
        """Return whether the node knows from both clients that their direct paths are turned off."""
        rows = (await self.clients[-1].call("$admin.direct.list", {})).value["conversations"]
        return ["turned off" in side["reason"] for row in rows for side in row["sides"]] == [True, True]

    async def check_close_during_an_interruption(self) -> None:
        ann, bob = await self.pair(lambda direct: None, NOT_RESUMABLE)
        self.cut_connection(ann)
        await bob.close()
        self.case.assertIsNone(await ann.wait_closed())

    async def check_lost_messages_are_an_error(self) -> None:
        ann, bob = await self.pair(lambda direct: None, NOT_RESUMABLE)
        self.cut_connection(ann)
        bob.tell("undelivered")
        bob.abort()
        self.case.assertIn("messages may have been lost", str(await ann.wait_closed()))

    async def check_other_user_cannot_rejoin(self) -> None:
        ann, _ = await self.pair(lambda direct: None, RELAYED)
        eve = await self.client("eve")
        with self.case.assertRaisesRegex(errors.Conflict, "another user"):
            await eve.call("$direct.rejoin", {"call": ann._invite.call, "key": ann._rejoiner.key, "user": "bob"})
        await ann.push("undisturbed")

    async def check_failure_reaches_the_other_side(self) -> None:
        ann, bob = await self.pair(lambda direct: None, RELAYED)
        ann.paths.signalled(b"not JSON")
        self.case.assertIn("failed on the other side", str(await bob.wait_closed()))

    async def check_refusals(self) -> None:
        ann = await self.client("ann")
        bob = await self.client("bob")
        with self.case.assertRaisesRegex(errors.NoReceiver, "user nobody is not connected"):
            await ann.direct("nobody")
        with self.case.assertRaisesRegex(errors.Refused, "accepts direct connections"):
            await ann.direct("bob")
        stop = bob.on_direct(lambda direct: None, accept=lambda ring: ring.info == "please")
        with self.case.assertRaisesRegex(errors.Refused, "declined"):
            await ann.direct("bob")
        await ann.direct(session=bob.welcome.session, info="please")
        with self.case.assertRaises(errors.ConfigError):
            bob.on_direct(lambda direct: None)
        stop()
        with self.case.assertRaisesRegex(errors.Refused, "accepts direct connections"):
            await ann.direct("bob", info="please")

    async def check_invalid_signals(self) -> None:
        """An invalid signal closes only its own conversation, with an explanation."""
        ann = await self.client("ann")
        bob = await self.client("bob")
        taken: list[Direct] = []
        bob.on_direct(taken.append)
        offer = {"generation": 1, "offer": {"key": "", "profile": {}}}
        hasty = [{"generation": number} for number in range(1, 17)]
        wrong: dict[str, Sequence[object]] = {"Expected `object`": [[]], "offer.key": [offer], "16 attempts": hasty}
        for words, signals in wrong.items():
            await ann.pull("$direct.call", {"user": "bob", "ways": ["punch"]})
            await self.until(lambda: taken)
            direct = taken.pop()
            for signal in signals:
                direct.paths.signalled(json.dumps(signal).encode())
            self.case.assertIn(words, str(await direct.wait_closed()))

    async def check_disconnect_fails_pending_call(self) -> None:
        calls: list[object] = []

        async def never(pull: object) -> None:
            calls.append(pull)
            await self.clients.pop().close()
            await self.until(lambda: False)

        ann, _ = await self.pair(lambda direct: direct.register("never", never))
        with self.case.assertRaises(errors.ConnectionClosed):
            await ann.pull("never")
        self.case.assertEqual(len(calls), 1)


class OnAsyncio(ConversationChecks):
    async def connect(self, user: str, options: ClientOptions | None) -> Client:
        return await aio.connect(self.url, user=user, options=options)

    async def sleep(self) -> None:
        await asyncio.sleep(0.01)


class OnTwisted(ConversationChecks):
    async def connect(self, user: str, options: ClientOptions | None) -> Client:
        return await tx.connect(reactor, self.url, user=user, options=options)

    async def sleep(self) -> None:
        await deferLater(reactor, 0.01)


class ConversationTests(TestCase):
    timeout = 4 * WAIT_S

    def setUp(self):
        self.node = start_node()
        self.addCleanup(self.node.close)

    def test_conversation_works_on_asyncio(self):
        """This runs in a thread, because the reactor may own the main thread's event loop."""
        checks: Coroutine[Any, Any, None] = OnAsyncio(self, self.node.tcp).run_all()
        return deferToThread(asyncio.run, asyncio.wait_for(checks, 3 * WAIT_S))

    def test_conversation_works_on_twisted(self):
        return Deferred.fromCoroutine(OnTwisted(self, self.node.tcp).run_all())


class WorkerTests(SynchronousTestCase):
    """Only worker 0 serves STUN and TURN."""

    def test_clients_of_both_workers_get_turn_servers(self):
        node = start_node(workers=2, direct={"turn": {"addresses": ["127.0.0.1"], "allow": ["127.0.0.1"]}})
        self.addCleanup(node.close)
        asyncio.run(asyncio.wait_for(self.check_across_workers(node), 3 * WAIT_S))

    async def check_across_workers(self, node: NodeProcess) -> None:
        async with AsyncExitStack() as stack:
            await self.check_conversation(*await connect_to_each_worker(stack, node.tcp, node.tcp, user="ann"))

    async def check_conversation(self, one: Client, other: Client) -> None:
        other.on_direct(lambda direct: direct.register("echo", lambda pull: pull.value))
        direct = await one.direct(session=other.welcome.session)
        self.assertEqual((await direct.pull("echo", b"\xff")).value, b"\xff")
        for client in (one, other):
            (url,) = (await client.pull("$direct.servers")).value["stun"]
            credentials = (await client.pull("$turn.credentials")).value
            visitor = TurnClient(
                ("127.0.0.1", int(url.rpartition(":")[2])), credentials["username"], credentials["credential"]
            )
            self.addCleanup(visitor.socket.close)
            visitor.join(visitor.socket.getsockname())
