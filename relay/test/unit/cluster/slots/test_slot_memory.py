"""Tests that a cluster's in-memory histories have the same order, offsets and epoch on every node."""

from __future__ import annotations

import random
from typing import Any
from unittest import mock

import msgspec
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.core.channels.recovery import Recovery
from relay.core.sessions import gap_notices
from relay.errors import Unavailable
from relay.store.memory import history_transfer
from relay.test.support.clusters.reachability import count_notices
from relay.test.support.clusters.whole_cluster import WholeCluster
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds
from relay.wire.message import Message

CONFIG = Config(channels=(ChannelRule(pattern="kept.**", history=ChannelHistory(messages_max=1000)),))
NAME = "kept.a"


def positions(events: list[Message]) -> list[tuple[str, int, bytes]]:
    """Return the epoch, offset and body of each event."""
    return [(message.get(kinds.EPOCH), message.get(kinds.OFFSET), message.body) for message in events]


class MemoryTests(SynchronousTestCase):
    def setUp(self):
        self.all = WholeCluster(self.mktemp(), CONFIG)
        self.addCleanup(self.all.close)
        self.leader = self.find_leader()
        self.second, self.third = self.all.cores.keys() - {self.leader}

    def group(self, node: int) -> Any:
        return self.all.slots.nodes[node].slots.group_for("default", NAME).group

    def find_leader(self) -> int:
        return int(self.all.until(lambda: [node for node in self.all.cores if self.group(node).leading])[0])

    def guest(self, node: int) -> FakeClient:
        guest = FakeClient(self.all.cores[node])
        guest.send(kinds.HELLO, "", {}, seq=0)
        self.all.until(lambda: guest.inbox)
        guest.inbox.clear()
        return guest

    def ask(self, guest: FakeClient, kind: int, body: object = None, **more: Any) -> Message:
        seq = guest.send(kind, NAME, body, **more)
        self.all.until(lambda: any(message.seq == seq for message in guest.inbox))
        return guest.reply_to(seq)

    def subscriber(self, node: int, **options: Any) -> tuple[FakeClient, dict[str, Any]]:
        guest = self.guest(node)
        answer = self.ask(guest, kinds.SUBSCRIBE, options)
        self.all.run(0.05)
        return guest, msgspec.json.decode(answer.body)

    def test_all_nodes_share_one_history(self):
        subscribers = [self.subscriber(node)[0] for node in (1, 2, 3)]
        publishers = [self.guest(node) for node in (1, 2, 3)]
        for turn in range(3):
            for node, client in enumerate(publishers):
                client.send(kinds.PUBLISH, NAME, b"%d.%d" % (node, turn))
        self.all.run(0.1)

        received = [positions(client.receive(kinds.EVENT)) for client in subscribers]
        self.assertEqual([offset for _, offset, _ in received[0]], list(range(1, 10)))
        self.assertEqual(received, [received[0]] * 3)

        returning, reply = self.subscriber(self.third, since={"offset": 4, "epoch": received[0][0][0]})
        self.assertEqual((reply["recovered"], positions(returning.receive(kinds.EVENT))), (True, received[0][4:]))

    def test_history_is_handed_to_new_leader(self):
        """The transfer takes several pieces, and includes idempotency keys and the epoch of empty channels."""
        self.patch(history_transfer, "CHUNK_BYTES", 300)
        _, empty = self.subscriber(self.third)
        ann = self.guest(self.third)
        first = [self.ask(ann, kinds.PUBLISH, b"%d" % number, idempotency_key=f"k{number}") for number in range(5)]

        self.group(self.leader).transfer(self.second, lambda result, error: None)
        self.all.until(lambda: self.group(self.third).leader == self.second)
        again = self.ask(ann, kinds.PUBLISH, b"2", idempotency_key="k2")
        self.assertEqual((positions([again]), again.get(kinds.REPEATED)), (positions([first[2]]), True))

        returning, reply = self.subscriber(self.leader, since={"offset": 0, "epoch": empty["epoch"]})
        self.assertEqual((reply["recovered"], len(returning.receive(kinds.EVENT))), (True, 5))
        self.assertEqual(self.all.stores[self.leader].statistics(), {"memory_bytes": 0})

    def test_stopping_leader_waits_for_handover(self):
        first = self.ask(self.guest(self.third), kinds.PUBLISH, b"1")
        group = self.group(self.leader)
        leader = self.all.leaders[self.leader]
        with mock.patch.object(type(group), "leader", 0):
            handover = Deferred.fromCoroutine(leader.hand_over())
            self.assertNoResult(handover)
        self.all.until(lambda: handover.called)

        self.all.kill(self.leader)
        second = self.ask(self.guest(self.third), kinds.PUBLISH, b"2")
        self.assertEqual(positions([second])[0][:2], (first.get(kinds.EPOCH), 2))

    def test_leader_without_data_stops_immediately(self):
        self.successResultOf(Deferred.fromCoroutine(self.all.leaders[self.leader].hand_over()))
        self.assertEqual(self.ask(self.guest(self.third), kinds.PUBLISH, b"1").get(kinds.OFFSET), 1)

    def test_leader_changes_lose_nothing(self):
        rng = random.Random(5)
        subscribers = [self.subscriber(node)[0] for node in (1, 2, 3)]
        publishers = [self.guest(node) for node in (1, 2, 3)]

        for turn in range(200):
            for node, client in enumerate(publishers):
                client.send(kinds.PUBLISH, NAME, b"%d.%03d" % (node, turn))
            if rng.random() < 0.2:
                self.group(rng.randint(1, 3)).transfer(0, lambda result, error: None)
            self.all.run(rng.random() * 0.004)
        self.all.run(1.5)

        self.assertGreater(self.group(1).term, 5)
        self.assertEqual([len(client.receive(kinds.REPLY)) for client in publishers], [200] * 3)
        received = [positions(client.receive(kinds.EVENT)) for client in subscribers]
        self.assertEqual([place[:2] for place in received[0]], [(received[0][0][0], at) for at in range(1, 601)])
        self.assertEqual(received, [received[0]] * 3)
        bodies = [body for *_, body in received[0]]
        self.assertEqual(sorted(bodies, key=lambda body: body[0]), sorted(bodies))

    def test_leader_death_starts_new_epoch(self):
        ann = self.guest(self.third)
        subscriber, _ = self.subscriber(self.second)
        before = self.ask(ann, kinds.PUBLISH, b"1")
        self.all.run(0.01)

        self.all.kill(self.leader)
        after = self.ask(ann, kinds.PUBLISH, b"2")
        self.assertEqual(after.get(kinds.OFFSET), 1)
        self.assertNotEqual(after.get(kinds.EPOCH), before.get(kinds.EPOCH))
        _, reply = self.subscriber(self.third, since={"offset": 1, "epoch": before.get(kinds.EPOCH)})
        self.assertEqual(
            (reply["recovered"], [event.body for event in subscriber.receive(kinds.EVENT)]), (False, [b"1", b"2"])
        )

    def test_subscribers_of_a_lost_history_are_closed_a_few_at_a_time_and_get_nothing_after_the_gap(self):
        self.patch(gap_notices, "STEP_S", 5)
        subscribers = [self.subscriber(self.third)[0] for _ in range(2)]
        self.ask(self.guest(self.third), kinds.PUBLISH, b"1")
        core = self.all.cores[self.third]
        core.hub.gap_notices._sessions_per_step = 1
        (channel,) = [each for each in core.hub.realms["default"].channels.values() if each.position]
        for session, subscription in channel.members.items():
            core.histories.continuity.report_gap(session, subscription, (channel.position[0], 0))
        self.patch(Recovery, "_send_page", lambda recovery, page: recovery._fail(Unavailable("trimmed")))
        self.all.run(1)
        self.ask(self.guest(self.third), kinds.PUBLISH, b"2")
        self.assertEqual([each.peer.closed for each in subscribers], [kinds.UNAVAILABLE, None])

        self.all.run(5)
        self.assertEqual(subscribers[1].peer.closed, kinds.UNAVAILABLE)
        self.assertEqual([event.body for event in subscribers[1].receive(kinds.EVENT)], [b"1"])

    def test_isolated_node_rejects_and_discards_its_history(self):
        ann = self.guest(self.leader)
        bob = self.guest(self.third)
        subscriber, _ = self.subscriber(self.leader)
        before = self.ask(ann, kinds.PUBLISH, b"1")

        self.all.partition(self.leader)
        self.all.run(1.5)
        refused = self.ask(ann, kinds.PUBLISH, b"x")
        self.assertEqual((refused.kind, refused.get(kinds.OUTCOME)), (kinds.ERROR, "not_done"))
        during = self.ask(bob, kinds.PUBLISH, b"2")

        self.all.join(self.leader)
        self.all.run(1.0)
        self.assertEqual(count_notices(subscriber), 1)
        self.assertEqual(self.all.stores[self.leader].statistics(), {"memory_bytes": 0})

        after = self.ask(ann, kinds.PUBLISH, b"3")
        self.assertNotEqual(during.get(kinds.EPOCH), before.get(kinds.EPOCH))
        self.assertEqual((after.get(kinds.EPOCH), after.get(kinds.OFFSET)), (during.get(kinds.EPOCH), 2))

    def test_unanswered_publication_has_unknown_outcome(self):
        ann = self.guest(self.third)
        self.ask(ann, kinds.PUBLISH, b"1")
        self.all.messages.transports[self.leader].held.add(self.third)
        self.assertEqual(self.ask(ann, kinds.PUBLISH, b"2").get(kinds.OUTCOME), "unknown")

    def test_migrating_session_gets_each_publication_once(self):
        ann = FakeClient(self.all.cores[self.second])
        bob = self.guest(self.leader)
        ann.send(kinds.HELLO, "", {"features": ["resume"]}, seq=0)
        welcome = msgspec.json.decode(self.all.until(lambda: ann.inbox).pop().body)
        self.ask(ann, kinds.SUBSCRIBE, {})
        ann.disconnect()

        returning = FakeClient(self.all.cores[self.third])
        for turn in range(40):
            bob.send(kinds.PUBLISH, NAME, b"x")
            if turn == 5:
                resume = {"session": welcome["session"], "secret": welcome["secret"], "received": 1}
                returning.send(kinds.HELLO, "", {"features": ["resume"], "resume": resume}, seq=0)
            self.all.run(0.002)
        self.all.run(0.5)
        self.assertEqual([event.get(kinds.OFFSET) for event in returning.receive(kinds.EVENT)], list(range(1, 41)))
