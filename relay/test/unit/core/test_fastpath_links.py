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

from relay.config import Config, Timing
from relay.core.fastpath import extension, route_cache
from relay.core.observers import MessageObserver
from relay.internode import codec
from relay.internode.codec import encode, join_records, message_record, plain_record
from relay.internode.fastpath import DecodeCache
from relay.test.campaigns.fastpath_fuzz import NARROW
from relay.test.support.fixtures.fastpath import PUBLISH, PUSH, REMOTE_PUSH, LinksCase, request_with, session_of
from relay.test.support.models.fastpath_twins import Side
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.senders import sender_of

PUSH_TO_EVE = Message(kinds.PUSH, "m", b"hi", kinds.TEXT, fields={kinds.USER: "eve"})
BOB = Target(internode.USER, "bob")


def record(target: Target = BOB, number: int = 0, realm: bytes = b"default", **changes: Any) -> bytes:
    """Encode a push from Eve as her node would."""
    return message_record(realm, msgspec.structs.replace(REMOTE_PUSH, **changes), encode(target), number)


class LeavingTests(LinksCase):
    """Pushes from a client of this node."""

    def test_pushes_to_remote_users_stay_in_order(self) -> None:
        others = [self.nodes[side].cluster.connect(node, "zoe") for side in self.twins.sides for node in (2, 3)]
        self.assertEqual(
            self.ann_sends(PUSH_TO_EVE, PUSH, msgspec.structs.replace(PUSH_TO_EVE, fields={kinds.USER: "zoe"})), 0
        )
        self.assertEqual(
            [len(client.receive()) for client in (self.node.eve, *others)] + [len(self.bob.take())], [1] * 6
        )

        mixed = [msgspec.structs.replace(PUSH_TO_EVE, body=b"%d" % number, seq=number % 2) for number in range(4)]
        self.assertEqual(self.ann_sends(*mixed), 0)
        got = [(message.body, message.get(kinds.FROM_USER)) for message in self.node.eve.receive()]
        self.assertEqual(got, [(message.body, "ann") for message in mixed])

    def test_pushes_with_and_without_counts_are_not_batched_together(self) -> None:
        uncounted = msgspec.structs.replace(PUSH_TO_EVE, flags=kinds.NO_COUNT)
        pushes = [msgspec.structs.replace(push, seq=seq) for seq, push in enumerate((uncounted, PUSH_TO_EVE), 1)]
        self.assertEqual(self.ann_sends(*pushes), 0)
        counts = [(reply.seq, reply.get(kinds.REACHED), reply.get(kinds.UNSURE)) for reply in self.ann.take()]
        self.assertEqual(counts, [(1, 0, 1), (2, 1, None)])

    def test_push_without_a_count_fails_if_the_link_refuses_it(self) -> None:
        for node in self.nodes.values():
            self.patch(node.cluster.transports[1], "send", lambda peer, lane, frame: False)
        self.assertEqual(self.ann_sends(msgspec.structs.replace(PUSH_TO_EVE, flags=kinds.NO_COUNT, seq=1)), 0)
        self.assertEqual([reply.get(kinds.ERROR_NAME) for reply in self.ann.take()], ["unavailable"])

    def test_push_reaches_local_and_remote_sessions(self) -> None:
        others = [node.cluster.connect(2, "bob") for node in self.nodes.values()]
        self.assertEqual(self.ann_sends(PUSH), 0)
        self.assertEqual([len(self.bob.take()), *(len(client.receive()) for client in others)], [1] * 3)

    def test_undeliverable_or_denied_push_is_refused(self) -> None:
        self.ann_sends(msgspec.structs.replace(PUSH_TO_EVE, fields={kinds.USER: "nobody"}))
        self.twins.both(lambda side: setattr(side.core, "permit", NARROW))
        narrow = self.twins.client("tcp", "max")
        narrow.send(PUSH_TO_EVE)
        self.twins.both(lambda side: self.nodes[side].cluster.partition(2))
        self.ann_sends(PUSH_TO_EVE)
        names = [message.get(kinds.ERROR_NAME) for message in (*self.ann.take(), narrow.take()[-1])]
        self.assertEqual((names, self.node.eve.receive()), (["no_receiver", "no_receiver", "denied"], []))

    def test_congested_link_slows_the_sender(self) -> None:
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        large = msgspec.structs.replace(PUSH_TO_EVE, body=b"1" * 1000)
        self.assertEqual([self.ann_sends(large), self.ann_sends(large, large, large)], [0, 3])
        delivery = self.node.exchange.remote_nodes
        neighbour = self.node.exchange.peers.by_node[2]
        self.assertEqual((delivery.backpressure.pause_count, neighbour.dropped), (1, 1))

    def test_oversized_push_is_not_sent(self) -> None:
        """The other node would close the link if it received it."""
        for node in self.nodes.values():
            node.exchange.peers.by_node[2].frame_bytes_max = 500
        self.assertEqual(self.ann_sends(msgspec.structs.replace(PUSH_TO_EVE, body=b"1" * 500), PUSH_TO_EVE), 1)
        self.assertEqual([message.body for message in self.node.eve.receive()], [b"hi"])

    def test_pushes_are_counted_for_resume(self) -> None:
        self.connect_clients(config=Config(timing=Timing(resume_ack_bytes=500)))
        self.assertEqual(self.ann_sends(*[PUSH_TO_EVE] * 9), 0)
        self.assertEqual([message.get(kinds.RECEIVED) for message in self.ann.take()], [9])


class ArrivingTests(LinksCase):
    """Pushes from another node."""

    def test_push_reaches_every_session_of_user(self) -> None:
        for form, resume in (("ws", True), ("tcp", True), ("joined", False)):
            self.connect_clients(bob=form, resume=resume)
            second = self.twins.client("tcp", "bob")
            self.assertEqual(self.arrive(record(), record(body=b"1" * 70_000), record(name="n", body=b"")), 0)
            for client in (self.bob, second):
                devices = [message.get(kinds.FROM_DEVICE) for message in client.take() if message.kind == kinds.PUSH]
                self.assertEqual(devices, ["phone"] * 3)

    def test_python_path_records_stay_in_order(self) -> None:
        session = session_of(self.twins.sides[0], "bob").id
        others: tuple[Callable[..., bytes], ...] = (
            partial(record, flags=kinds.LATEST),
            partial(record, sender=None),
            partial(record, fields={kinds.ORDERING_KEY: "a"}),
            partial(record, Target(internode.USER, "bob", way="w")),
            partial(record, Target(internode.SESSION, session, may=("**",))),
            partial(record, name="$own"),
        )
        makers = [maker for other in others for maker in (record, other)]
        records = [make(body=b"%d" % number) for number, make in enumerate(makers)]
        self.assertEqual(self.arrive(plain_record(99, 0), *records), len(others))
        self.assertEqual([int(maker.body) for maker in self.bob.take()], list(range(len(makers))))

    def test_push_for_other_user_device_or_realm_is_not_delivered(self) -> None:
        wrong = (
            record(Target(internode.USER, "max")),
            record(Target(internode.USER, "bob", "tv")),
            record(realm=b"other"),
        )
        self.assertEqual((self.arrive(*wrong), self.bob.take()), (3, []))

    def test_special_receivers_are_handled(self) -> None:
        """A migrating, disconnected, slow or JSON receiver takes the Python path, as does tracing."""
        changes: tuple[Callable[[Side], object], ...] = (
            lambda side: setattr(session_of(side, "bob"), "migration", mock.Mock()),
            lambda side: side.transports[self.bob.number].lose(),
            lambda side: side.transports[self.bob.number].producer.pauseProducing(),
            lambda side: side.core.hub.observers.add(MessageObserver()),
        )
        for change in changes:
            self.connect_clients()
            self.twins.both(change)
            self.assertEqual(self.arrive(record()), 1)

        self.connect_clients()
        self.twins.client("json", "bob")
        self.assertEqual(self.arrive(record()), 1)

    def test_python_evicts_from_resume_buffer(self) -> None:
        self.arrive(record())
        config = msgspec.structs.replace(self.twins.config, timing=Timing(resume_bytes_max=600, resume_ack_bytes=300))
        self.twins.both(lambda side: side.core.hub.reconfigure(config))
        self.assertEqual(self.arrive(*[record()] * 5), 2)

    def test_bug_loses_one_message_but_not_the_link(self) -> None:
        for side in self.twins.sides:
            peer: Any = session_of(side, "bob").peer
            peer.send = mock.Mock(side_effect=ZeroDivisionError)
        self.assertEqual(self.arrive(record(), record(Target(internode.USER, "ann"))), 0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 2)
        self.assertEqual((self.node.exchange.inbound.failed, len(self.ann.take())), (1, 1))

    def test_corrupted_records_have_the_same_effect(self) -> None:
        rng = random.Random(1)
        good = record()
        broken = 0
        for at in range(len(good)):
            changed = good[:at] + bytes((rng.choice((0, 255, good[at] ^ 1, good[at] + 1 & 255)),)) + good[at + 1 :]
            short = max(0, at - 4).to_bytes(4, "little") + good[4:at]
            for records in ((good, changed, good), (good, good[:at]), (short,)):
                self.arrive(*records)
                broken += self.broken
        self.assertIn(broken, range(len(good), 3 * len(good)))

    def test_readings_are_limited(self) -> None:
        """The cache of decoded origins and targets is bounded."""
        cache = DecodeCache(bytes.decode)
        with mock.patch.object(codec, "CACHED_ORIGINS_MAX", 2):
            self.assertEqual([cache[key] for key in (b"a", b"b", b"c", b"\xff")], ["a", "b", "c", None])
        self.assertEqual(cache, {b"c": "c"})


class AcknowledgementTests(LinksCase):
    """Pushes whose sender wants to know how many sessions they reached."""

    def test_sent_push_counts_all_nodes(self) -> None:
        for node in self.nodes.values():
            node.cluster.connect(2, "bob")
        fields = {kinds.USER: "eve", kinds.METADATA: {"a": "b"}}
        pushes = msgspec.structs.replace(PUSH, seq=1), msgspec.structs.replace(PUSH_TO_EVE, seq=2, fields=fields)
        self.assertEqual(self.ann_sends(*pushes), 0)
        got = [(message.seq, message.get(kinds.ADDRESSED), message.get(kinds.REACHED)) for message in self.ann.take()]
        self.assertEqual(got, [(1, 2, 2), (2, 1, 1)])
        self.assertEqual([message.get(kinds.METADATA) for message in self.node.eve.receive()], [{"a": "b"}])

    def test_received_push_is_counted(self) -> None:
        self.twins.client("browser", "bob")
        self.twins.both(lambda side: self.nodes[side].eve.send(kinds.PUSH, "m", b"", user="bob", metadata={"a": "b"}))
        self.agree()
        self.assertEqual(
            [(message.get(kinds.ADDRESSED), message.get(kinds.REACHED)) for message in self.node.eve.inbox], [(2, 2)]
        )
        self.assertEqual(self.node.told, 0)


class PublicationTests(LinksCase):
    """Bob subscribes to ``room`` on node 1, and Eve on node 2."""

    def connect_clients(self, ann: str = "browser", bob: str = "browser", resume: bool = True, **options: Any) -> None:
        super().connect_clients(ann, bob, resume, **options)
        self.bob.send(request_with(kinds.SUBSCRIBE, "room"))
        self.eve_sends(kinds.SUBSCRIBE, "room", {})
        self.bob.take()
        self.node.eve.receive()

    def eve_sends(self, *args: Any, **more: Any) -> None:
        self.twins.both(lambda side: self.nodes[side].eve.send(*args, **more))
        self.agree()

    def test_in_memory_history_takes_the_python_path(self) -> None:
        """Other nodes must store these publications too, and the metric gives that as the reason."""
        self.eve_sends(kinds.SUBSCRIBE, "kept", {})
        self.node.eve.receive()
        self.assertEqual(self.ann_sends(*[Message(kinds.PUBLISH, "kept", b"1", kinds.JSON)] * 3), 3)
        self.assertEqual(len(self.node.eve.receive()), 3)
        core = self.twins.sides[0].core
        self.assertEqual(route_cache.count_paths(core.gate.fast_path, core.hub.metrics)["cluster"], 3)

    def test_publications_reach_all_nodes_in_order(self) -> None:
        for node in self.nodes.values():
            node.cluster.connect(3, "zoe").send(kinds.SUBSCRIBE, "*", {})
        self.agree()

        options = ((0, None), (5, None), (0, {kinds.METADATA: {"a": "b"}}), (6, None))
        sent = [Message(kinds.PUBLISH, "room", b"%d" % n, kinds.JSON, 0, *option) for n, option in enumerate(options)]
        self.assertEqual(self.ann_sends(*sent), 0)
        for received in (self.bob.take(), self.node.eve.receive()):
            self.assertEqual([message.body for message in received], [message.body for message in sent])
        self.assertEqual([(message.seq, message.get(kinds.REACHED)) for message in self.ann.take()], [(5, 3), (6, 3)])

    def test_publication_without_remote_subscribers(self) -> None:
        self.assertEqual(self.ann_sends(Message(kinds.PUBLISH, "empty", seq=5)), 0)
        self.assertEqual([message.get(kinds.REACHED) for message in self.ann.take()], [0])

    def test_lost_node_is_reported_as_unsure(self) -> None:
        self.twins.both(lambda side: self.nodes[side].cluster.transports[1].held.add(2))
        self.assertEqual(self.ann_sends(Message(kinds.PUBLISH, "room", seq=5)), 0)
        self.twins.both(lambda side: self.nodes[side].cluster.partition(2))
        self.agree()
        self.assertEqual(
            [(message.get(kinds.REACHED), message.get(kinds.UNSURE)) for message in self.ann.take()], [(1, 1)]
        )

    def test_only_channels_with_a_shared_subscription_leave_the_fast_path(self) -> None:
        self.connect_clients("tcp")
        self.eve_sends(kinds.SUBSCRIBE, "$group.g.jobs", {})
        self.node.eve.receive()
        self.assertEqual((self.ann_sends(PUBLISH), self.ann_sends(Message(kinds.PUBLISH, "jobs"))), (0, 1))
        self.assertEqual([message.name for message in self.node.eve.receive()], ["room", "jobs"])

    def test_received_events_are_delivered_and_counted(self) -> None:
        other = self.twins.client("json", "max")
        other.send(request_with(kinds.SUBSCRIBE, "*"))
        self.eve_sends(kinds.PUBLISH, "room", {"a": 1}, seq=9, metadata={"a": "b"})
        self.assertEqual((self.node.told, self.node.eve.reply_to(9).get(kinds.REACHED)), (0, 3))
        self.assertEqual([client.got[-1].get(kinds.METADATA) for client in (self.bob, other)], [{"a": "b"}] * 2)

    def test_events_keep_their_senders_and_order(self) -> None:
        senders = [
            REMOTE_PUSH.sender,
            REMOTE_PUSH.sender,
            sender_of("default", "zoe", "s2-2", ""),
            None,
            REMOTE_PUSH.sender,
        ]
        events = [
            Message(kinds.EVENT, "room", b"%d" % n, kinds.JSON, sender=sender) for n, sender in enumerate(senders)
        ]
        self.assertEqual(self.arrive(*(message_record(b"default", message) for message in events)), 1)
        got = [(int(message.body), message.get(kinds.FROM_USER)) for message in self.bob.take()]
        self.assertEqual(got, list(enumerate(["eve", "eve", "zoe", None, "eve"])))


class SafetyTests(LinksCase):
    def test_wrong_arguments_raise_type_error(self) -> None:
        batch = join_records([record()])
        link = self.node.exchange.remote_nodes.calls.link_to(self.node.exchange.peers.by_node[2])
        valid_args: Any = (
            self.twins.sides[0].core.gate.fast_path,
            link,
            batch,
            1,
            DecodeCache(len),
            DecodeCache(len),
            self.fail,
        )
        self.assertEqual(extension.arrive(*valid_args), (1, len(batch)))
        self.assertRaises(TypeError, extension.arrive, *valid_args[1:])
        for position, wrong in (*((position, object()) for position in range(7)), (3, len(batch) + 1)):
            self.assertRaises(TypeError, extension.arrive, *valid_args[:position], wrong, *valid_args[position + 1 :])

    def test_no_leak(self) -> None:
        self.connect_clients(resume=False, alone=True)
        ann, bob = (session_of(self.twins.sides[0], user) for user in ("ann", "bob"))
        held = (ann, bob, ann.sender, ann.sender.binary, ann.realm.users["bob"], ann.hub, ann.hub.remote_nodes)

        def measure() -> tuple[int, list[int]]:
            for _ in range(4):
                self.ann_sends(*[PUSH_TO_EVE, PUSH] * 20)
                self.arrive(*[record()] * 20, *[record(Target(internode.USER, "max"))] * 20)
                self.bob.take()
                self.node.eve.inbox.clear()
                self.node.eve.peer.sent.clear()
            gc.collect()
            return tracemalloc.get_traced_memory()[0], [sys.getrefcount(tracked) for tracked in held]

        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        for _ in range(3):
            before, counts = measure()
        after, later = measure()
        self.assertLess(after - before, 2000)  # a small object for each of 80 pushes would be 2560
        self.assertEqual(later, counts)
