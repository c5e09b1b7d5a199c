"""Tests for the order and limits of commands in a Redis Cluster, with replies in orders that are hard to provoke."""

from __future__ import annotations

from collections import defaultdict, deque
from types import SimpleNamespace

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase
from txredisapi import ConnectionError as NotConnected
from txredisapi import ResponseError

from relay.redis import cluster
from relay.redis.cluster import SLOTS, RedisCluster, slot_of
from relay.redis.connection import NotSent

MOVED = ResponseError(f"MOVED {slot_of('k')} :2")


class Connection:
    """A connection whose commands the test answers."""

    def __init__(self):
        peer = SimpleNamespace(getPeer=lambda: SimpleNamespace(host="10.0.0.1"))
        self.protocol = SimpleNamespace(connected=True, transport=peer)
        self.error = ""
        self.pending = deque()

    def start(self):
        pass

    def stop(self):
        return succeed(None)

    def execute(self, *words):
        self.pending.append((words, Deferred()))
        return self.pending[-1][1]

    def answer(self, reply):
        deferred = self.pending.popleft()[1]
        if isinstance(reply, Exception):
            deferred.errback(reply)
        else:
            deferred.callback(reply)

    @property
    def values(self):
        return [words[-1] for words, _ in self.pending]


class RoutingTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        self.entry = Connection()
        connections = defaultdict(Connection)
        self.old = connections["10.0.0.1", 1]
        self.new = connections["10.0.0.1", 2]
        self.cluster = RedisCluster(self.entry, connections.__getitem__, self.clock, 5.0, lambda: None)
        self.cluster.start()
        self.entry.answer([[0, SLOTS - 1, [b"", 1]]])

    def send(self, *values):
        return [self.cluster.execute("k", "RPUSH", "k", value) for value in values]

    def test_redirected_commands_stay_ahead_of_later_ones(self):
        self.send(1, 2)
        self.old.answer(MOVED)
        self.send(3)
        self.assertEqual((self.old.values, self.new.values), ([2], []))
        self.old.answer(MOVED)
        self.assertEqual(self.new.values, [1])
        self.new.answer(1)
        self.assertEqual(self.new.values, [2, 3])

    def test_new_slot_map_does_not_let_commands_overtake(self):
        self.send(1)
        self.clock.advance(cluster.REFRESH_INTERVAL_S)
        self.entry.answer([[0, SLOTS - 1, [None, 2]]])
        self.send(2)
        self.assertEqual(self.new.values, [])
        self.old.answer(1)
        self.assertEqual(self.new.values, [2])

    def test_overtaken_command_fails_instead_of_running_late(self):
        first, second = self.send(1, 2)
        self.old.answer(ResponseError("TRYAGAIN"))
        self.old.answer(1)
        self.clock.advance(cluster.RETRY_S)
        self.failureResultOf(first, NotSent)
        self.assertEqual((self.successResultOf(second), self.old.values), (1, []))

    def test_command_is_not_resent_after_a_lost_connection(self):
        (result,) = self.send(1)
        self.old.answer(NotConnected("lost"))
        self.assertNotIsInstance(self.failureResultOf(result, NotConnected).value, NotSent)
        self.assertEqual(self.old.values, [])

    def test_waiting_is_bounded_in_number_and_time(self):
        self.patch(cluster, "WAITING_MAX", 2)
        self.old.protocol = None
        *waiting, extra = self.send(1, 2, 3)
        self.assertIn("too many", self.failureResultOf(extra, NotSent).getErrorMessage())
        self.assertNoResult(waiting[0])
        self.clock.advance(5)
        for result in waiting:
            self.failureResultOf(result, NotSent)

    def test_stopping_fails_waiting_commands_and_leaves_no_timer(self):
        (result,) = self.send(1)
        self.old.answer(ResponseError("TRYAGAIN"))
        self.cluster.stop()
        self.failureResultOf(result, NotSent)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_unassigned_slots_are_reported(self):
        self.clock.advance(cluster.REFRESH_INTERVAL_S)
        self.entry.answer([[0, 9, [b"", 1]]])
        self.assertEqual(self.cluster.error, "only 10 of the cluster's 16384 slots are assigned")
        self.failureResultOf(*self.send(1), NotSent)
