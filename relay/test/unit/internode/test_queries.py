"""Tests for queries to several peer nodes: their deadlines, and runs of messages that share one."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.internode.queries import PendingQueries
from relay.util.timer_wheel import TimerWheel

TICK_S = 0.01


class QueryDeadlineTests(SynchronousTestCase):
    def setUp(self):
        self.clock = Clock()
        wheel = TimerWheel(self.clock, TICK_S)
        wheel.start()
        self.queries = PendingQueries(wheel, 1.0)
        self.done = []

    def begin(self, nodes, done=None, **options):
        number = self.queries.next_number()
        self.queries.begin(number, nodes, done or self.done.append, **options)
        return number

    def advance(self, seconds):
        self.clock.pump([TICK_S] * round(seconds / TICK_S))

    def test_lost_and_late_nodes_are_unsure(self):
        self.queries.counts_received(0b001, self.begin(0b111), 3, 2)
        self.queries.node_lost(0b010)
        self.advance(1.0)
        self.assertEqual(self.done, [])
        self.advance(0.4)
        (query,) = self.done
        self.assertEqual((query.addressed, query.reached, query.unsure, query.waiting_mask), (3, 2, 2, 0b100))
        self.assertEqual((self.queries.unanswered, len(self.queries)), (2, 0))

    def test_a_query_without_a_deadline_waits_until_its_node_is_lost(self):
        self.begin(1, expires=False)
        self.advance(5.0)
        self.assertEqual(self.done, [])
        self.queries.node_lost(1)
        self.assertEqual([query.unsure for query in self.done], [1])

    def test_a_failing_callback_does_not_stop_later_timeouts(self):
        self.begin(1, lambda query: 1 / 0)
        self.begin(1)
        self.advance(2.0)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(len(self.done), 1)
