"""Tests for the table of pending requests that all requests between nodes share."""

from twisted.trial.unittest import SynchronousTestCase

from relay.util.request_table import NEVER, NUMBER_MAX, RequestTable, TrackedRequest


class Request(TrackedRequest):
    def __init__(self, node, deadline=None):
        self.node = node
        if deadline is not None:
            self.deadline = deadline


class Broadcast(TrackedRequest):
    def __init__(self, *nodes):
        self.nodes = set(nodes)

    def lose_node(self, node):
        self.nodes.discard(node)
        return not self.nodes


class RequestTableTests(SynchronousTestCase):
    def setUp(self):
        self.table: RequestTable[TrackedRequest] = RequestTable()

    def add(self, request):
        self.table[self.table.next_number()] = request
        return request

    def test_a_finished_number_is_not_reused_at_once(self):
        """Otherwise a late answer would match the next request."""
        self.add(Request(1))
        self.table.pop(1)
        self.assertEqual(self.table.next_number(), 2)

    def test_numbers_wrap_around_without_zero(self):
        table: RequestTable[Request] = RequestTable(NUMBER_MAX - 1)
        self.assertEqual([table.next_number() for _ in range(3)], [NUMBER_MAX, 1, 2])

    def test_pending_numbers_are_skipped(self):
        table: RequestTable[Request] = RequestTable(NUMBER_MAX - 1)
        table[NUMBER_MAX], table[1] = Request(1), Request(1)
        self.assertEqual(table.next_number(), 2)

    def test_loss_removes_the_requests_of_that_node_oldest_first(self):
        self.table = RequestTable(NUMBER_MAX - 1)
        first, other, last = (self.add(Request(node)) for node in (0, 1, 0))
        self.assertEqual(list(self.table.pop_lost(0)), [first, last])
        self.assertEqual(list(self.table.values()), [other])

    def test_a_request_to_several_nodes_ends_with_the_last(self):
        request = self.add(Broadcast(1, 2))
        self.assertEqual(list(self.table.pop_lost(1)), [])
        self.assertEqual(list(self.table.pop_lost(2)), [request])

    def test_requests_expire_at_their_deadline_in_any_order(self):
        late, early = self.add(Request(1, 9)), self.add(Request(1, 5))
        self.assertEqual([list(self.table.pop_expired(now)) for now in (4.9, 5, 10)], [[], [early], [late]])

    def test_a_request_without_a_deadline_does_not_expire(self):
        self.add(Request(1))
        self.add(Request(1, NEVER))
        self.assertEqual(list(self.table.pop_expired(1e300)), [])

    def test_a_request_is_removed_before_it_is_reported_and_later_ones_are_not(self):
        _, second = self.add(Request(1)), self.add(Request(1))
        self.assertEqual([list(self.table.values()) for _ in self.table.pop_lost(1)], [[second], []])

    def test_a_request_cancelled_during_a_loss_is_not_reported(self):
        first, _ = self.add(Request(1)), self.add(Request(1))
        lost = self.table.pop_lost(1)
        self.assertIs(next(lost), first)
        self.table.pop(2)
        self.assertEqual(list(lost), [])

    def test_a_retry_started_during_a_loss_stays_pending(self):
        request = self.add(Request(1))
        lost = self.table.pop_lost(1)
        self.add(next(lost))
        self.assertEqual(list(lost), [])
        self.assertEqual(self.table, {2: request})
