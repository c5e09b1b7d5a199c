"""Tests for sessions that are stored for days while their clients are offline: restarts, crashes and limits."""

from __future__ import annotations

import random
from typing import Any

import msgspec
from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay import errors
from relay.config import Config, StoredSessions
from relay.config import Limits as CoreLimits
from relay.core.sessions.stored import local_sessions
from relay.core.sessions.stored.change_batch import ChangeBatch
from relay.core.sessions.stored.local_sessions import LocalSessions
from relay.dialects import registry
from relay.dialects.inflight import InflightWindow
from relay.interfaces import ISessionStore
from relay.interfaces.records import SessionChange, StoredSession
from relay.store.sqlite.store import SqliteStore
from relay.test.support.fakes import WireTransport
from relay.test.support.faults.sqlite_faults import FileCase
from relay.test.support.fixtures.busy_clock import BusyClock
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.toy_dialect import Toy
from relay.util.scheduler import SLICE_S
from relay.wire import kinds
from relay.wire.binary import decode_frame
from relay.wire.message import Message

AWAY_S = 7 * 86_400.0


class PersistentToy(Toy):
    """The toy protocol, with sessions that are stored for a week."""

    name = "patient"
    window_s = AWAY_S

    def receive(self, data: bytes) -> Any:
        """Report that the stored state changes with each acknowledgement."""
        if b"ack " in data:
            self.line.changed()
        return super().receive(data)


ROW = registry.DialectSpec(
    name="patient",
    protocol="patient",
    first=(b"hello ",),
    stream=PersistentToy,
    restored=lambda parts: InflightWindow(3, 5).restored(parts),
)


class Node:
    """One incarnation of a node that uses the store ``disk`` and starts ``at`` seconds into the test."""

    def __init__(self, disk: FakeSessionStore, at: float = 0.0, clock: BusyClock | None = None, **options: Any) -> None:
        self.core = Core(Config(stored_sessions=StoredSessions(**options)), clock=clock)
        self.core.wall_offset_s = at
        self.disk = disk
        LocalSessions(self.core.hub, self.core.sessions, disk).start()
        self.door = ListenerHarness("patient")
        self.door.listener_context.gate = self.core.gate

    def client(self, name: str = "phone", user: str = "ann") -> WireTransport:
        transport = self.door.connect()
        transport.feed(f"hello {name} {user}\n".encode())
        return transport

    def receive_lines(self, transport: WireTransport) -> list[str]:
        self.core.clock.advance(0)
        self.door.turn()
        self.core.clock.advance(0)
        self.door.turn()
        return transport.take().decode().splitlines()

    def exchange(self, transport: WireTransport, *lines: str) -> list[str]:
        transport.feed("".join(f"{line}\n" for line in lines).encode())
        return self.receive_lines(transport)


class RestartTests(SynchronousTestCase):
    def setUp(self) -> None:
        registry.SPECS_BY_NAME[ROW.name] = ROW
        self.addCleanup(registry.SPECS_BY_NAME.pop, ROW.name)
        self.disk = FakeSessionStore()
        verifyObject(ISessionStore, self.disk)

    def test_session_state_survives_restart(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        self.assertEqual(node.exchange(ann, "subscribe 1 news/+"), ["hello new", "ok 1"])
        eve = node.core.connect("eve")
        for text in (b"one", b"two", b"three", b"four"):
            eve.send(kinds.PUBLISH, "news.x", text)
        self.assertEqual(node.receive_lines(ann), ["event 1 news/x one", "event 2 news/x two", "event 3 news/x three"])
        self.assertEqual(node.exchange(ann, "ack 2"), ["event 4 news/x four"])

        again = Node(self.disk, 3600)  # the node was killed
        again.core.connect("eve").send(kinds.PUBLISH, "news.y", b"five")
        again.core.clock.advance(0)

        third = Node(self.disk, 7200)
        ann = third.client()
        events = [f"event {number} news/{text}" for number, text in ((1, "x one"), (3, "x three"), (4, "x four"))]
        self.assertEqual(third.receive_lines(ann), ["hello known", *events])
        self.assertEqual(third.exchange(ann, "ack 1", "ack 3", "ack 4"), ["event 5 news/y five"])
        self.assertEqual(third.exchange(ann, "ack 5"), [])
        (session,) = self.disk.sessions.values()
        self.assertEqual(session.messages, [])

        ann.feed(b"bye\n")
        third.core.clock.advance(0)
        self.assertEqual(self.disk.sessions, {})

    def test_restored_sessions_share_a_broadcast(self) -> None:
        node = Node(self.disk)
        for device in ("phone", "tablet"):
            node.exchange(node.client(device), "subscribe 1 a")
        node.core.node.publish("default", Message(kinds.PUBLISH, "a", b"news"))
        node.core.clock.advance(0)

        phone, tablet = Node(self.disk, 10).core.hub.sessions.values()
        assert phone.unacked and tablet.unacked
        self.assertEqual(phone.unacked[-1].body, b"news")
        self.assertIs(phone.unacked[-1], tablet.unacked[-1])

    def test_events_are_not_mistaken_for_unstored_replies(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        node.exchange(ann, "subscribe 1 a")
        node.core.connect("eve").send(kinds.PUBLISH, "a", b"one")
        self.assertEqual(node.exchange(ann, "subscribe 2 b"), ["event 1 a one", "ok 2"])

        again = Node(self.disk, 10)
        again.core.connect("eve").send(kinds.PUBLISH, "a", b"two")
        self.assertEqual(again.receive_lines(again.client()), ["hello known", "event 1 a one", "event 2 a two"])

    def test_session_expires_while_node_is_down(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        node.exchange(ann, "subscribe 1 a")
        ann.lose()
        node.core.clock.advance(0)

        later = Node(self.disk, AWAY_S - 60)
        self.assertEqual(len(later.core.hub.sessions), 1)
        later.core.pass_time(61)
        later.core.clock.advance(0)
        self.assertEqual((later.core.hub.sessions, self.disk.sessions), ({}, {}))

        node = Node(self.disk)
        node.client()
        node.core.clock.advance(0)
        (stored,) = self.disk.sessions.values()
        self.disk.sessions[stored.number] = msgspec.structs.replace(stored, ends_ms=1)
        self.assertEqual((Node(self.disk).core.hub.sessions, self.disk.sessions), ({}, {}))

    def test_wrong_clock_does_not_extend_session(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        node.exchange(ann, "subscribe 1 a")
        ann.lose()
        node.core.clock.advance(0)

        again = Node(self.disk, -20 * 365 * 86_400.0)
        self.assertEqual(len(again.core.hub.sessions), 1)
        again.core.clock.advance(AWAY_S)
        again.core.pass_time(1)
        again.core.clock.advance(0)
        self.assertEqual((again.core.hub.sessions, self.disk.sessions), ({}, {}))

    def test_unstorable_message_is_still_delivered(self) -> None:
        node = Node(self.disk)
        limits = CoreLimits(metadata_bytes_max=100_000)
        node.core.hub.config = msgspec.structs.replace(node.core.hub.config, limits=limits)
        ann, bob = node.client(), node.client("pad", "bob")
        node.exchange(ann, "subscribe 1 a")
        node.exchange(bob, "subscribe 1 a")

        eve = node.core.connect("eve")
        eve.send(kinds.PUBLISH, "a", b"one", metadata={"much": "x" * 70_000})
        eve.send(kinds.PUBLISH, "a", b"two")
        self.assertEqual([node.receive_lines(ann), node.receive_lines(bob)], [["event 1 a one", "event 2 a two"]] * 2)
        self.assertEqual([len(session.messages) for session in self.disk.sessions.values()], [1, 1])

    def test_shared_subscriptions_and_wills_survive_restart(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        node.exchange(ann, "will 40 gone ann", "subscribe 1 a")
        (session,) = node.core.hub.sessions.values()
        node.core.router.channels.shared_subscriptions.join(session, "$group.g.b")
        ann.lose()
        node.core.clock.advance(0)

        again = Node(self.disk, 20)
        eve = again.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "gone")
        seq = eve.send(kinds.PUBLISH, "b", b"x")
        eve.core.clock.advance(0)
        self.assertEqual(eve.reply_to(seq).get(kinds.REACHED), 1)
        again.core.pass_time(19)
        self.assertEqual(eve.receive(kinds.EVENT), [])
        again.core.pass_time(2)
        self.assertEqual([message.body for message in eve.receive(kinds.EVENT)], [b"ann"])
        again.core.clock.advance(0)

        last = Node(self.disk, 100)
        eve = last.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "gone")
        last.core.pass_time(60)
        self.assertEqual(eve.receive(kinds.EVENT), [])

    def test_stored_session_is_offline_in_presence(self) -> None:
        node = Node(self.disk)
        eve = node.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "a", {"presence": True})
        eve.send(kinds.SUBSCRIBE, "$user.ann")
        ann = node.client()
        node.exchange(ann, "subscribe 1 a")
        ann.lose()
        self.assertEqual([message.kind for message in eve.receive()[2:]], [kinds.OCCUPIED, kinds.JOINED])
        node.core.pass_time(31)
        self.assertEqual([message.kind for message in eve.receive()], [kinds.LEFT, kinds.VACATED])
        counts = [eve.reply_to(eve.send(kinds.PRESENCE, "a")).body.count(b'"session"')]

        again = Node(self.disk)
        eve = again.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "a", {"presence": True})
        counts.append(eve.reply_to(eve.send(kinds.PRESENCE, "a")).body.count(b'"session"'))
        self.assertEqual(counts, [1, 1])
        eve.receive()
        again.client()
        self.assertEqual([message.kind for message in eve.receive()], [kinds.JOINED])

    def test_return_of_a_device_does_not_announce_a_user_who_is_online(self) -> None:
        node = Node(self.disk)
        phone = node.client()
        node.exchange(phone, "subscribe 1 a")
        phone.lose()
        node.core.pass_time(31)
        eve = node.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "$user.ann")
        node.core.connect("ann")
        node.client()
        self.assertEqual(len(eve.receive(kinds.OCCUPIED)), 1)

    def test_nothing_is_sent_before_it_is_stored(self) -> None:
        node = Node(self.disk)
        ann, bob = node.client(), node.client("pad", "bob")
        node.exchange(ann, "subscribe 1 a")
        node.receive_lines(bob)

        self.disk.at_once = False
        self.assertEqual(node.exchange(bob, "publish 7 a one", "publish 8 a two"), [])
        self.assertEqual(node.receive_lines(ann), [])

        self.disk.complete_writes()
        self.assertEqual(
            (node.receive_lines(bob), node.receive_lines(ann)), (["ok 7", "ok 8"], ["event 1 a one", "event 2 a two"])
        )

    def test_acknowledged_messages_survive_crashes(self) -> None:
        for seed in range(30):
            rng = random.Random(seed)
            disk = FakeSessionStore()
            disk.at_once = False
            node = Node(disk)
            ann, bob = node.client(), node.client("pad", "bob")
            disk.complete_writes()
            node.exchange(ann, "subscribe 1 a")
            disk.complete_writes()
            self.assertEqual(node.receive_lines(ann)[-1:], ["ok 1"])

            answered: list[int] = []
            received: list[int] = []
            sent = 0
            for _ in range(60):
                action = rng.choice(("publish", "publish", "work", "ack", "lose", "kill"))
                if action == "publish":
                    sent += 1
                    bob.feed(f"publish {sent} a {sent}\n".encode())
                elif action == "work":
                    disk.complete_writes()
                elif action == "lose":
                    ann.lose()
                    ann = node.client()
                elif action == "kill":
                    node = Node(disk)
                    disk.waiting.clear()
                    ann, bob = node.client(), node.client("pad", "bob")
                if ann.ended:  # too much waited for its acknowledgement
                    ann = node.client()
                answered += [int(line.split()[1]) for line in node.receive_lines(bob) if line.startswith("ok")]
                for line in node.receive_lines(ann):
                    if line.startswith("event"):
                        number = line.split()[1]
                        text = int(line.split()[3])
                        received.append(text)
                        if rng.random() < 0.8:
                            ann.feed(f"ack {number}\n".encode())

            for _ in range(40):
                disk.complete_writes()
                if ann.ended:
                    ann = node.client()
                for line in node.receive_lines(ann):
                    if line.startswith("event"):
                        received.append(int(line.split()[3]))
                        ann.feed(f"ack {line.split()[1]}\n".encode())
                answered += [int(line.split()[1]) for line in node.receive_lines(bob) if line.startswith("ok")]

            self.assertEqual(set(answered) - set(received), set(), seed)
            first = list(dict.fromkeys(received))
            self.assertEqual(first, sorted(first), seed)


class LimitTests(SynchronousTestCase):
    def setUp(self) -> None:
        registry.SPECS_BY_NAME[ROW.name] = ROW
        self.addCleanup(registry.SPECS_BY_NAME.pop, ROW.name)
        self.disk = FakeSessionStore()

    def test_oldest_messages_are_dropped_over_byte_limit(self) -> None:
        node = Node(self.disk, session_bytes_max=2000)
        ann = node.client()
        node.exchange(ann, "subscribe 1 a")
        ann.lose()
        eve = node.core.connect("eve")
        for number in range(50):
            eve.send(kinds.PUBLISH, "a", b"%d" % number)
            node.core.clock.advance(0)

        for again in (node, Node(self.disk, session_bytes_max=2000)):
            ann = again.client()
            hello, *events = again.receive_lines(ann)
            self.assertEqual((hello, events[0].split()[3] > "3"), ("hello known", True))
            ann.lose()
            again.core.clock.advance(0)
        (session,) = self.disk.sessions.values()
        self.assertLess(len(session.messages), 20)

    def test_short_sessions_are_not_stored(self) -> None:
        disk = FakeSessionStore()
        node = Node(disk, away_s_min=AWAY_S + 1)
        self.assertEqual((node.receive_lines(node.client()), disk.sessions), (["hello new"], {}))

    def test_sessions_are_stored_once_disk_has_space(self) -> None:
        node = Node(self.disk)
        ann = node.client()
        self.disk.failing = errors.Full("no room")
        self.assertEqual(node.exchange(ann, "subscribe 1 a"), ["hello new", "ok 1"])
        eve = node.core.connect("eve")
        eve.send(kinds.PUBLISH, "a", b"one")
        self.assertEqual(node.receive_lines(ann), ["event 1 a one"])

        self.disk.failing = None
        eve.send(kinds.PUBLISH, "a", b"two")
        node.receive_lines(ann)

        again = Node(self.disk)
        self.assertEqual(again.receive_lines(again.client()), ["hello known", "event 1 a one", "event 2 a two"])


class OnSqliteTests(FileCase):
    async def changed(self, store: SqliteStore, *changes: SessionChange) -> None:
        self.assertIsNone(await self.ask(store, store.sessions.change, changes))

    def owner(self, device: str) -> tuple[str, str, str, str]:
        return "mqtt", "default", "ann", device

    async def test_shared_message_is_stored_once_across_restart(self) -> None:
        store = self.store()
        verifyObject(ISessionStore, store.sessions)
        frame = b"for all"
        for number in (1, 2, 3):
            await self.changed(store, SessionChange(number, self.owner(f"d{number}"), {"core": b"x", "window": b"y"}))
        await self.changed(
            store, *(SessionChange(number, messages=[(5, frame), (7, b"%d" % number)]) for number in (1, 2, 3))
        )
        execute = store.writer.connection.execute
        self.assertEqual(execute("SELECT count(*), sum(refs) FROM session_frames").fetchone(), (4, 6))

        await self.changed(
            store, SessionChange(1, parts={"window": b""}, done=5, ends_ms=99), SessionChange(2, ended=True)
        )
        store = self.restarted(store)
        one, three = store.sessions.take()
        self.assertEqual(one, StoredSession(1, *self.owner("d1"), 99, {"core": b"x"}, [(7, b"1")]))
        self.assertEqual(three.messages, [(5, frame), (7, b"3")])

        await self.changed(
            store, SessionChange(3, self.owner("d3"), {"core": b"z"}, [(9, b"new")]), SessionChange(1, ended=True)
        )
        store = self.restarted(store)
        self.assertEqual(store.sessions.take(), [StoredSession(3, *self.owner("d3"), 0, {"core": b"z"}, [(9, b"new")])])
        rows = store.writer.connection.execute("SELECT count(*) FROM session_frames").fetchone()
        self.assertEqual(rows, (1,))

    async def test_sessions_release_a_shared_message_in_one_batch(self):
        store = self.store()
        messages = [(1, b"for all")]
        created = [SessionChange(number, self.owner(f"d{number}"), {}, messages) for number in range(1, 31)]
        await self.changed(store, *created)
        await self.changed(store, *(SessionChange(number, done=1) for number in range(1, 30)))
        self.assertEqual(store.writer.connection.execute("SELECT refs FROM session_frames").fetchall(), [(1,)])

    async def test_full_store_still_removes_messages(self) -> None:
        store = self.store(file_bytes_max=1_048_576)
        await self.changed(store, SessionChange(1, self.owner("a"), {"core": b"x"}, [(1, bytes(700_000))]))
        large = [SessionChange(2, self.owner("b"), {"core": b"x"}, [(1, bytes(700_000))])]
        self.assertIsInstance(await self.ask(store, store.sessions.change, large), errors.Full)
        await self.changed(store, SessionChange(1, done=1))
        await self.changed(store, *large)
        self.assertEqual(len(self.restarted(store).sessions.take()), 2)


class LargeBatcheTests(SynchronousTestCase):
    """A broadcast has changed three offline sessions, and an iteration has time to collect only one of them."""

    def setUp(self):
        registry.SPECS_BY_NAME[ROW.name] = ROW
        self.addCleanup(registry.SPECS_BY_NAME.pop, ROW.name)
        self.disk = FakeSessionStore()
        self.clock = BusyClock()
        self.node = Node(self.disk, clock=self.clock)
        for device in ("phone", "tablet", "watch"):
            transport = self.node.client(device)
            self.node.exchange(transport, "subscribe 1 a")
            transport.lose()
        self.clock.advance(0)

        collect = ChangeBatch.collect

        def collect_slowly(batch, stored):
            self.clock.spend(1.1 * SLICE_S)
            collect(batch, stored)

        self.patch(ChangeBatch, "collect", collect_slowly)
        self.patch(local_sessions, "COLLECTED_AT_ONCE_MAX", 1)
        self.broadcast(b"first")

    def broadcast(self, body):
        self.node.core.node.publish("default", Message(kinds.PUBLISH, "a", body))
        self.clock.iterate()

    def stored_bodies(self):
        return [[decode_frame(frame).body for _, frame in session.messages] for session in self.disk.sessions.values()]

    def test_nothing_is_written_until_all_are_collected(self):
        self.assertEqual(self.stored_bodies(), [[]] * 3)
        self.clock.advance(0)
        self.assertEqual(self.stored_bodies(), [[b"first"]] * 3)

    def test_later_broadcast_joins_the_same_write(self):
        self.disk.at_once = False
        self.broadcast(b"second")
        self.clock.advance(0)
        self.assertEqual(len(self.disk.waiting), 1)
        self.disk.complete_writes()
        self.assertEqual(self.stored_bodies(), [[b"first", b"second"]] * 3)

    def test_continuous_broadcasts_do_not_prevent_the_write(self):
        for _ in range(12):
            self.broadcast(b"more")
        self.assertEqual([bodies[:1] for bodies in self.stored_bodies()], [[b"first"]] * 3)

    def test_shutdown_writes_the_open_batch(self):
        self.node.core.sessions.persistence.submit()
        self.assertEqual(self.stored_bodies(), [[b"first"]] * 3)
