"""Tests which pushes and publications between nodes take the C fast path, and that it behaves like Python."""

from __future__ import annotations

import gc
import random
import sys
import tracemalloc
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest import mock

import msgspec

from relay.cluster.routing import codec
from relay.cluster.routing.codec import encode, frame_of, message_record, plain_record
from relay.cluster.routing.fastpath import DecodeCache
from relay.config import Config, Timing
from relay.core.fastpath import extension, route_cache
from relay.core.observers import MessageObserver
from relay.test.campaigns.fastpath_fuzz import NARROW
from relay.test.support.fixtures.fastpath import PUBLISH, PUSH, TOLD, LinksCase, asking, session_of
from relay.test.support.models.fastpath_twins import Side
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.senders import sender_of

AWAY = Message(kinds.PUSH, "m", b"hi", kinds.TEXT, fields={kinds.USER: "eve"})
BOB = Target(internode.USER, "bob")


def record(target: Target = BOB, number: int = 0, realm: bytes = b"default", **changes: Any) -> bytes:
    """A push of Eve, as her node writes it."""
    return message_record(realm, msgspec.structs.replace(TOLD, **changes), encode(target), number)


class LeavingTests(LinksCase):
    """From a client of this node."""

    def test_pushes_to_remote_users_stay_in_order(self) -> None:
        """To users on one other node, on two, and on this one alone; in their order with what goes the long way."""
        others = [self.nodes[side].cluster.guest(node, "zoe") for side in self.twins.sides for node in (2, 3)]
        self.assertEqual(self.sends(AWAY, PUSH, msgspec.structs.replace(AWAY, fields={kinds.USER: "zoe"})), 0)
        self.assertEqual([len(each.take()) for each in (self.node.eve, *others)] + [len(self.bob.take())], [1] * 6)
        mixed = [msgspec.structs.replace(AWAY, body=b"%d" % number, seq=number % 2) for number in range(4)]
        self.assertEqual(self.sends(*mixed), 0)
        got = [(each.body, each.get(kinds.FROM_USER)) for each in self.node.eve.take()]
        self.assertEqual(got, [(each.body, "ann") for each in mixed])

    def test_push_reaches_local_and_remote_sessions(self) -> None:
        """A user with sessions on both gets it on both."""
        others = [each.cluster.guest(2, "bob") for each in self.nodes.values()]
        self.assertEqual(self.sends(PUSH), 0)
        self.assertEqual([len(self.bob.take()), *(len(each.take()) for each in others)], [1] * 3)

    def test_undeliverable_or_denied_push_is_refused(self) -> None:
        """Nobody is there, the node is lost, or the sender may not."""
        self.sends(msgspec.structs.replace(AWAY, fields={kinds.USER: "nobody"}))
        self.twins.both(lambda side: setattr(side.core, "permit", NARROW))
        narrow = self.twins.client("tcp", "max")
        narrow.send(AWAY)
        self.twins.both(lambda side: self.nodes[side].cluster.part(2))
        self.sends(AWAY)
        names = [each.get(kinds.ERROR_NAME) for each in (*self.ann.take(), narrow.take()[-1])]
        self.assertEqual((names, self.node.eve.take()), (["no_receiver", "no_receiver", "denied"], []))

    def test_congested_link_slows_the_sender(self) -> None:
        """For a link that takes nothing the sender is slowed down, and no more waits than the limit."""
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        large = msgspec.structs.replace(AWAY, body=b"1" * 1000)
        self.assertEqual([self.sends(large), self.sends(large, large, large)], [0, 3])
        delivery, neighbour = self.node.exchange.delivery, self.node.exchange.peers.by_node[2]
        self.assertEqual((delivery.backpressure.pause_count, neighbour.dropped), (1, 1))

    def test_oversized_push_is_not_sent(self) -> None:
        """What the other node would end the link for is not sent."""
        for each in self.nodes.values():
            each.exchange.peers.by_node[2].frame_bytes_max = 500
        self.assertEqual(self.sends(msgspec.structs.replace(AWAY, body=b"1" * 500), AWAY), 1)
        self.assertEqual([each.body for each in self.node.eve.take()], [b"hi"])

    def test_pushes_are_counted_for_resume(self) -> None:
        """They count for a resume."""
        self.meet(config=Config(timing=Timing(resume_ack_bytes=500)))
        self.assertEqual(self.sends(*[AWAY] * 9), 0)
        self.assertEqual([each.get(kinds.RECEIVED) for each in self.ann.take()], [9])


class ArrivingTests(LinksCase):
    """From another node."""

    def test_push_reaches_every_session_of_user(self) -> None:
        """Over TCP and WebSocket, with and without resume, to each session of the user."""
        for form, resume in (("ws", True), ("tcp", True), ("joined", False)):
            self.meet(bob=form, resume=resume)
            second = self.twins.client("tcp", "bob")
            self.assertEqual(self.arrive(record(), record(body=b"1" * 70_000), record(name="n", body=b"")), 0)
            for each in (self.bob, second):
                got = [each.get(kinds.FROM_DEVICE) for each in each.take() if each.kind == kinds.PUSH]
                self.assertEqual(got, ["phone"] * 3)

    def test_python_path_records_stay_in_order(self) -> None:
        """Each of the others goes the long way, in its place."""
        session = session_of(self.twins.sides[0], "bob").id
        others: tuple[Callable[..., bytes], ...] = (
            partial(record, flags=kinds.LATEST),
            partial(record, sender=None),
            partial(record, fields={kinds.ORDERING_KEY: "a"}),
            partial(record, Target(internode.USER, "bob", way="w")),
            partial(record, Target(internode.SESSION, session, may=("**",))),
            partial(record, name="$own"),
        )
        makers = [each for other in others for each in (record, other)]
        records = [make(body=b"%d" % number) for number, make in enumerate(makers)]
        self.assertEqual(self.arrive(plain_record(99, 0), *records), len(others))
        self.assertEqual([int(each.body) for each in self.bob.take()], list(range(len(makers))))

    def test_push_for_other_user_device_or_realm_is_not_delivered(self) -> None:
        """Another user, device or realm."""
        wrong = (
            record(Target(internode.USER, "max")),
            record(Target(internode.USER, "bob", "tv")),
            record(realm=b"other"),
        )
        self.assertEqual((self.arrive(*wrong), self.bob.take()), (3, []))

    def test_special_receivers_are_handled(self) -> None:
        """A session that moves, is away, is slow, or speaks JSON; and while somebody traces."""
        changes: tuple[Callable[[Side], object], ...] = (
            lambda side: setattr(session_of(side, "bob"), "moving", mock.Mock()),
            lambda side: side.transports[self.bob.number].lose(),
            lambda side: side.transports[self.bob.number].producer.pauseProducing(),
            lambda side: side.core.hub.observers.add(MessageObserver()),
        )
        for change in changes:
            self.meet()
            self.twins.both(change)
            self.assertEqual(self.arrive(record()), 1)
        self.meet()
        self.twins.client("json", "bob")
        self.assertEqual(self.arrive(record()), 1)

    def test_python_evicts_from_resume_buffer(self) -> None:
        """Where old frames have to make room, Python finds them; by the limit as it is now."""
        self.arrive(record())
        config = msgspec.structs.replace(self.twins.config, timing=Timing(resume_bytes_max=600, resume_ack_bytes=300))
        self.twins.both(lambda side: side.core.hub.reconfigure(config))
        self.assertEqual(self.arrive(*[record()] * 5), 2)

    def test_bug_loses_one_message_but_not_the_link(self) -> None:
        """It costs one message, and not the link."""
        for side in self.twins.sides:
            peer: Any = session_of(side, "bob").peer
            peer.send = mock.Mock(side_effect=ZeroDivisionError)
        self.assertEqual(self.arrive(record(), record(Target(internode.USER, "ann"))), 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)
        self.assertEqual((self.node.exchange.arrivals.failed, len(self.ann.take())), (1, 1))

    def test_corrupted_records_have_the_same_effect(self) -> None:
        """With any byte changed, or cut off anywhere, a record has the same effect and ends the link alike."""
        rng, good, broken = random.Random(1), record(), 0
        for at in range(len(good)):
            changed = good[:at] + bytes((rng.choice((0, 255, good[at] ^ 1, good[at] + 1 & 255)),)) + good[at + 1 :]
            short = max(0, at - 4).to_bytes(4, "little") + good[4:at]
            for records in ((good, changed, good), (good, good[:at]), (short,)):
                self.arrive(*records)
                broken += self.broken
        self.assertIn(broken, range(len(good), 3 * len(good)))

    def test_readings_are_limited(self) -> None:
        """What is remembered of origins and targets."""
        readings = DecodeCache(bytes.decode)
        with mock.patch.object(codec, "ORIGINS_KNOWN_MAX", 2):
            self.assertEqual([readings[each] for each in (b"a", b"b", b"c", b"\xff")], ["a", "b", "c", None])
        self.assertEqual(readings, {b"c": "c"})


class AcknowledgementTests(LinksCase):
    """Pushes whose sender wants to know how many sessions they reached."""

    def test_sent_push_counts_all_nodes(self) -> None:
        for each in self.nodes.values():
            each.cluster.guest(2, "bob")
        fields = {kinds.USER: "eve", kinds.METADATA: {"a": "b"}}
        pushes = msgspec.structs.replace(PUSH, seq=1), msgspec.structs.replace(AWAY, seq=2, fields=fields)
        self.assertEqual(self.sends(*pushes), 0)
        got = [(each.seq, each.get(kinds.ADDRESSED), each.get(kinds.REACHED)) for each in self.ann.take()]
        self.assertEqual(got, [(1, 2, 2), (2, 1, 1)])
        self.assertEqual([each.get(kinds.METADATA) for each in self.node.eve.take()], [{"a": "b"}])

    def test_received_push_is_counted(self) -> None:
        self.twins.client("browser", "bob")
        self.twins.both(lambda side: self.nodes[side].eve.send(kinds.PUSH, "m", b"", user="bob", metadata={"a": "b"}))
        self.agree()
        self.assertEqual([(each.get(kinds.ADDRESSED), each.get(kinds.REACHED)) for each in self.node.eve.got], [(2, 2)])
        self.assertEqual(self.node.told, 0)


class PublicationTests(LinksCase):
    """Bob subscribes to ``room`` on node 1, and Eve on node 2."""

    def meet(self, ann: str = "browser", bob: str = "browser", resume: bool = True, **options: Any) -> None:
        super().meet(ann, bob, resume, **options)
        self.bob.send(asking(kinds.SUBSCRIBE, "room"))
        self.eve_sends(kinds.SUBSCRIBE, "room", {})
        self.bob.take()
        self.node.eve.take()

    def eve_sends(self, *args: Any, **more: Any) -> None:
        self.twins.both(lambda side: self.nodes[side].eve.send(*args, **more))
        self.agree()

    def test_in_memory_history_takes_the_python_path(self) -> None:
        """Other nodes must store these publications too, and the metric gives that as the reason."""
        self.eve_sends(kinds.SUBSCRIBE, "kept", {})
        self.node.eve.take()
        self.assertEqual(self.sends(*[Message(kinds.PUBLISH, "kept", b"1", kinds.JSON)] * 3), 3)
        self.assertEqual(len(self.node.eve.take()), 3)
        core = self.twins.sides[0].core
        self.assertEqual(route_cache.count_paths(core.gate.lane, core.hub.metrics)["cluster"], 3)

    def test_publications_reach_all_nodes_in_order(self) -> None:
        for each in self.nodes.values():
            each.cluster.guest(3, "zoe").send(kinds.SUBSCRIBE, "*", {})
        self.agree()
        options = ((0, None), (5, None), (0, {kinds.METADATA: {"a": "b"}}), (6, None))
        sent = [Message(kinds.PUBLISH, "room", b"%d" % n, kinds.JSON, 0, *each) for n, each in enumerate(options)]
        self.assertEqual(self.sends(*sent), 0)
        for receiver in (self.bob, self.node.eve):
            self.assertEqual([each.body for each in receiver.take()], [each.body for each in sent])
        self.assertEqual([(each.seq, each.get(kinds.REACHED)) for each in self.ann.take()], [(5, 3), (6, 3)])

    def test_publication_without_remote_subscribers(self) -> None:
        self.assertEqual(self.sends(Message(kinds.PUBLISH, "empty", seq=5)), 0)
        self.assertEqual([each.get(kinds.REACHED) for each in self.ann.take()], [0])

    def test_lost_node_is_reported_as_unsure(self) -> None:
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        self.assertEqual(self.sends(Message(kinds.PUBLISH, "room", seq=5)), 0)
        self.twins.both(lambda side: self.nodes[side].cluster.part(2))
        self.agree()
        self.assertEqual([(each.get(kinds.REACHED), each.get(kinds.UNSURE)) for each in self.ann.take()], [(1, 1)])

    def test_only_channels_with_a_shared_subscription_leave_the_fast_path(self) -> None:
        self.meet("tcp")
        self.eve_sends(kinds.SUBSCRIBE, "$group.g.jobs", {})
        self.node.eve.take()
        self.assertEqual((self.sends(PUBLISH), self.sends(Message(kinds.PUBLISH, "jobs"))), (0, 1))
        self.assertEqual([each.name for each in self.node.eve.take()], ["room", "jobs"])

    def test_received_events_are_delivered_and_counted(self) -> None:
        other = self.twins.client("json", "max")
        other.send(asking(kinds.SUBSCRIBE, "*"))
        self.eve_sends(kinds.PUBLISH, "room", {"a": 1}, seq=9, metadata={"a": "b"})
        self.assertEqual((self.node.told, self.node.eve.answer(9).get(kinds.REACHED)), (0, 3))
        self.assertEqual([each.got[-1].get(kinds.METADATA) for each in (self.bob, other)], [{"a": "b"}] * 2)

    def test_events_keep_their_senders_and_order(self) -> None:
        senders = [TOLD.sender, TOLD.sender, sender_of("default", "zoe", "s2-2", ""), None, TOLD.sender]
        events = [Message(kinds.EVENT, "room", b"%d" % n, kinds.JSON, sender=each) for n, each in enumerate(senders)]
        self.assertEqual(self.arrive(*(message_record(b"default", each) for each in events)), 1)
        got = [(int(each.body), each.get(kinds.FROM_USER)) for each in self.bob.take()]
        self.assertEqual(got, list(enumerate(["eve", "eve", "zoe", None, "eve"])))


class SafetyTests(LinksCase):
    """The compiled code takes nothing on trust, and leaves nothing behind."""

    def test_wrong_arguments_raise_type_error(self) -> None:
        """Each wrong one is a ``TypeError``; what the tables have wrong is left to Python."""
        batch = frame_of([record()])
        link = self.node.exchange.delivery.calls.link_to(self.node.exchange.peers.by_node[2])
        right: Any = (self.twins.sides[0].core.gate.lane, link, batch, 1, DecodeCache(len), DecodeCache(len), self.fail)
        self.assertEqual(extension.arrive(*right), (1, len(batch)))
        self.assertRaises(TypeError, extension.arrive, *right[1:])
        for place, wrong in (*((place, object()) for place in range(7)), (3, len(batch) + 1)):
            self.assertRaises(TypeError, extension.arrive, *right[:place], wrong, *right[place + 1 :])

    def test_no_leak(self) -> None:
        """Neither memory nor references."""
        self.meet(resume=False, alone=True)
        ann, bob = (session_of(self.twins.sides[0], user) for user in ("ann", "bob"))
        held = (ann, bob, ann.sender, ann.sender.binary, ann.realm.users["bob"], ann.hub, ann.hub.remote_nodes)

        def measured() -> tuple[int, list[int]]:
            for _ in range(4):
                self.sends(*[AWAY, PUSH] * 20)
                self.arrive(*[record()] * 20, *[record(Target(internode.USER, "max"))] * 20)
                self.bob.take()
                self.node.eve.got.clear()
                self.node.eve.peer.sent.clear()
            gc.collect()
            return tracemalloc.get_traced_memory()[0], [sys.getrefcount(each) for each in held]

        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(3):
            before, counts = measured()
        after, later = measured()
        self.assertLess(after - before, 2000)  # a small object for each of 80 pushes would be 2560
        self.assertEqual(later, counts)
