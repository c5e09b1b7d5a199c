"""Tests that last values (retained messages) are stored in the cluster's log and reach every node after failures."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from twisted.trial.unittest import SynchronousTestCase
from zope.interface.verify import verifyObject

from relay.cluster.slots.last_values import SlotLastValues
from relay.core.channels.replicated_last_values import DELETE_IMPORTED_S, QUIET_MS, ReplicatedLastValues
from relay.errors import LimitExceeded, RelayError, Unavailable
from relay.interfaces import ILastValues
from relay.interfaces.records import LastValue, Publication
from relay.test.support.clusters.slot_cluster import COMMAND_BYTES_MAX, NOW_MS, SlotCluster
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.last_values import Disk, asked, core_of, keep
from relay.wire import kinds
from relay.wire.binary import encode_frame
from relay.wire.message import Message


class Node:
    """What one node knows: the newest of each channel."""

    def __init__(self, cluster: SlotCluster, node: int) -> None:
        self.known: dict[str, bytes] = {}
        self.begun: list[bool] = []
        self.cluster = cluster
        self.values = SlotLastValues(cluster.nodes[node].slots, COMMAND_BYTES_MAX)

    def begin(self) -> Node:
        """Hear of them."""
        self.values.begin(self.hear, self.find, lambda: self.begun.append(True))
        return self

    def find(self, values: Sequence[LastValue], done: Callable[[], None]) -> None:
        """They were stored."""
        self.hear(values)
        done()

    def hear(self, values: Sequence[LastValue]) -> None:
        """They are stored."""
        self.known.update({each.channel: each.frame for each in values})

    def keep(self, *values: LastValue) -> RelayError | None:
        """Store them; what became of it."""
        told: list[RelayError | None] = []
        self.values.keep(values, told.append)
        self.cluster.until(lambda: told)
        return told[0]


def value(channel: str, frame: bytes, expires_ms: int = 0) -> LastValue:
    """One of the realm r."""
    return LastValue("r", channel, frame, NOW_MS, expires_ms)


class Slots(SynchronousTestCase):
    """Three nodes with real stores."""

    def setUp(self) -> None:
        self.cluster = SlotCluster(self.mktemp())
        self.addCleanup(self.cluster.close)

    def test_last_values_reach_every_node(self) -> None:
        """What one has stored all know, in all groups; one that was away knows it when it is back."""
        cluster = self.cluster
        nodes = {node: Node(cluster, node).begin() for node in (1, 2, 3)}
        verifyObject(ILastValues, nodes[1].values)
        wanted = {f"c{n}": b"%d" % n for n in range(20)}
        self.assertIsNone(nodes[1].keep(*(value(*each) for each in wanted.items())))
        cluster.until(lambda: all(node.known == wanted for node in nodes.values()))
        cluster.kill(3)
        self.assertIsNone(nodes[2].keep(value("c1", b"new"), value("c2", b"")))
        cluster.restart(3)
        back = Node(cluster, 3).begin()
        wanted["c1"] = b"new"
        del wanted["c2"]
        cluster.until(lambda: {name: frame for name, frame in back.known.items() if frame} == wanted)

    def test_lagging_node_gets_values_from_snapshot(self) -> None:
        """A node that lacks more than the log has reads them from the file of another."""
        cluster = self.cluster
        away = next(node for node in (1, 2, 3) if node != cluster.leader("c"))
        here = Node(cluster, next(node for node in (1, 2, 3) if node != away)).begin()
        cluster.kill(away)
        for n in range(3):
            here.keep(value("c", b"%d" % n))
            cluster.publish(here.cluster.leader("c"), "c", bytes(3000))
            for node in cluster.nodes:
                cluster.groups.call(cluster.slot(node, "c").group.take_snapshot)
        cluster.restart(away)
        back = Node(cluster, away).begin()
        cluster.until(lambda: back.known.get("c") == b"2")

    def test_expired_value_is_deleted_by_the_log(self) -> None:
        """A value is deleted when the cluster's time has passed its expiry, not when one node says so."""
        node = Node(self.cluster, 1).begin()
        node.keep(value("old", b"1", NOW_MS + 5), value("new", b"1", NOW_MS + 5))
        node.keep(value("new", b"2", NOW_MS + 9000))
        node.keep(value("old", b"", NOW_MS + 5), value("new", b"", NOW_MS + 9000))
        self.cluster.ahead_s = 1.0
        self.cluster.groups.run(3.5)
        again = Node(self.cluster, 1).begin()
        self.cluster.until(lambda: again.begun)
        self.assertEqual(again.known, {"new": b"2"})

    def test_oversized_value_does_not_affect_others(self) -> None:
        """One that is too large is not stored, those beside it are; before the cluster has begun they wait for it."""
        node = Node(self.cluster, 1)
        early = node.keep(value("early", b"1"))
        assert isinstance(early, Unavailable)
        node.begin()
        refused = node.keep(value("large", bytes(COMMAND_BYTES_MAX)), value("c", b"1"))
        self.assertIsInstance(refused, LimitExceeded)
        self.cluster.until(lambda: len(node.known) == 2)
        self.assertEqual(node.known, {"early": b"1", "c": b"1"})


class Learning(SynchronousTestCase):
    """What the log says, and what came live."""

    def setUp(self) -> None:
        self.disk = Disk()
        self.core = core_of()
        table = self.core.router.last_values
        table.load(self.disk, 1000)
        self.learnt = ReplicatedLastValues(self.core.hub, table)
        self.ann = self.core.guest("ann")

    def stored(self, channel: str, body: bytes, since_ms: int = 0) -> LastValue:
        """What another node had published."""
        frame = encode_frame(Message(kinds.EVENT, channel, body)) if body else b""
        return LastValue("default", channel, frame, int(self.core.hub.wall() * 1000) - since_ms)

    def seen(self) -> dict[str, bytes]:
        """What a client gets."""
        return asked(self.core, self.core.guest("bob"), "*")[0]

    def test_live_value_stands_until_log_is_quiet(self) -> None:
        """What has just come live stands until the log has been quiet for long enough; then the log is right."""
        self.learnt.learn([self.stored("a", b"1"), self.stored("b", b"1")])
        self.assertEqual(self.seen(), {"a": b"1", "b": b"1"})
        keep(self.ann, "a", b"live")
        self.learnt.learn([self.stored("a", b"older"), self.stored("b", b"")])
        self.core.clock.advance(QUIET_MS / 1000 - 1)
        self.assertEqual(self.seen()["a"], b"live")
        self.core.clock.pump([1.0] * 3)
        self.assertEqual(self.seen()["a"], b"older")

    def test_stale_load_does_not_overwrite_newer_value(self) -> None:
        """What a store had a moment ago does not take the place of anything newer, nor of what is gone."""
        old = [self.stored(name, b"old", since_ms=10) for name in ("a", "b", "c")]
        self.learnt.learn([self.stored("a", b"new"), self.stored("b", b"")])
        done: list[bool] = []
        self.learnt.found(old, lambda: done.append(True))
        self.assertEqual(done, [True])
        self.assertEqual(self.seen(), {"a": b"new", "c": b"old"})

    def test_local_values_move_to_cluster(self) -> None:
        """What a node had before it joined goes to the cluster, unless that has another; then the node forgets it."""
        before = Disk()
        before.values = {("default", name): self.stored(name, b"before") for name in ("a", "b")}
        self.learnt.learn([self.stored("a", b"1")])
        self.learnt.import_local(before)
        self.assertEqual(self.seen(), {"a": b"1", "b": b"before"})
        self.core.clock.advance(1)
        self.assertEqual([each.channel for batch, _ in self.disk.waiting for each in batch], ["b"])
        self.core.clock.advance(DELETE_IMPORTED_S)
        before.work()
        self.assertEqual(before.values, {})

    def test_only_publishers_node_writes(self) -> None:
        """The node whose client has published, and no other; an expired one is nobody's command."""
        self.core.router.last_values.publish("default", Message(kinds.EVENT, "a", b"1"), arrived=True)
        keep(self.ann, "b", b"1", ttl_ms=5000)
        self.core.clock.pump([0.5] * 3)
        self.assertEqual([each.channel for batch, _ in self.disk.waiting for each in batch], ["b"])
        self.disk.work()
        self.core.clock.advance(5)
        self.core.router.last_values.sweep()
        self.core.clock.advance(1)
        ((gone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((gone.channel, gone.frame, gone.expires_ms > 0), ("b", b"", True))

    def test_oversized_value_is_rejected_alone(self) -> None:
        """What the cluster cannot store is refused, and nobody else's value with it."""
        large, small = keep(self.ann, "a", bytes(1000)), keep(self.ann, "b", b"1")
        self.core.clock.advance(0)
        self.disk.work()
        self.assertIn(b"cluster.proposal_bytes_max", self.ann.answer(large).body)
        self.assertEqual(self.ann.answer(small).kind, kinds.REPLY)
        self.assertEqual(self.seen(), {"b": b"1"})

    def test_expired_unwritten_value_removes_its_predecessor(self) -> None:
        """One that had taken the place of another in memory only takes the other with it."""
        keep(self.ann, "a", b"1")
        self.core.clock.advance(1)
        self.disk.work()
        keep(self.ann, "a", b"2", ttl_ms=100, seq=0)
        self.core.clock.advance(0.5)
        self.core.router.last_values.sweep()
        self.core.clock.advance(1)
        ((gone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((gone.frame, gone.expires_ms), (b"", 0))
        self.disk.work()
        keep(self.ann, "a", b"", ttl_ms=100)
        self.core.clock.advance(1)
        ((gone,),) = (batch for batch, _ in self.disk.waiting)
        self.assertEqual((gone.frame, gone.expires_ms), (b"", 0))

    def test_subscribers_reconnect_after_snapshot_gap(self) -> None:
        """The node has got a history from another: who is in that channel comes back, and is told nothing before."""
        core: Core = self.core
        ann, bob = core.guest("ann"), core.guest("bob")
        ann.send(kinds.SUBSCRIBE, "disk.1")
        bob.send(kinds.SUBSCRIBE, "disk.2")
        core.pass_time(0.1)
        core.durable.complete()
        core.pass_time(0.1)
        core.router.histories.skipped(lambda realm, name: (realm, name) == ("default", "disk.1"))
        for name in ("disk.1", "disk.2"):
            frame = encode_frame(Message(kinds.EVENT, name, b"late"))
            core.router.histories.deliver_locally(
                "default", name, "e", Publication(9, int(core.hub.wall() * 1000), 0, frame)
            )
        core.pass_time(0.1)
        self.assertEqual((ann.goodbye().reason, ann.take(kinds.EVENT)), (kinds.UNAVAILABLE, []))
        self.assertEqual([each.name for each in bob.take(kinds.EVENT, kinds.GOODBYE)], ["disk.2"])

    def test_patterns_find_values_of_shared_history(self) -> None:
        """A last value of a history that nodes share is found by patterns on each of them."""
        core: Core = self.core
        for offset, (retained, body) in enumerate(((True, b"1"), (False, b"2")), 1):
            frame = encode_frame(Message(kinds.EVENT, "disk.1", body))
            told = partial(core.router.histories.deliver_locally, "default", "disk.1", "e")
            told(Publication(offset, int(core.hub.wall() * 1000), 0, frame, retained))
        self.assertEqual(asked(core, core.guest("bob"), "disk.*")[0], {"disk.1": b"1"})
