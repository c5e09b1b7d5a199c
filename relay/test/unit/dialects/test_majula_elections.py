"""Tests for the timeout that Majula's ``/elect/join`` takes as ``base_overtime_t``."""

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.majula.http.groups import RaftGroupApi
from relay.config.majula import Majula
from relay.errors import LimitExceeded
from relay.keys.raft_elections import RaftElections
from relay.test.support.fakes_raft import FakeCluster

FIRST, SECOND = 3, 2


class BaseOvertimeTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = FakeCluster(Clock(), write_timeout_s=1.0)
        self.config = Majula()
        self.elections = {}
        self.apis = {}
        self.add_node(FIRST)
        self.add_node(SECOND)

    def add_node(self, node):
        self.elections[node] = RaftElections(self.cluster.keys[node], f"n{node}", ttl_s=2.0, candidacies_max=2)
        self.apis[node] = RaftGroupApi(None, lambda: self.elections[node], lambda: self.config)

    def request(self, node, action, group="g", **args):
        return self.apis[node].run_election_action(action, None, {"group": group, **args})

    def ask(self, node, action, **args):
        response = self.successResultOf(self.request(node, action, **args))
        self.cluster.run(0.1)
        return response

    def is_on_duty(self, node):
        return self.ask(node, "status")["stats"]["is_duty"]

    def lease_ttls_ms(self):
        return sorted(lease.ttl_ms for lease in self.cluster.keys[1].state.leases.all())

    def test_standby_takes_over_after_the_requested_time(self):
        self.ask(FIRST, "join", base_overtime_t=6000)
        self.ask(SECOND, "join", base_overtime_t=6000)
        self.cluster.cut.add(FIRST)
        self.cluster.run(5)
        self.assertEqual((self.is_on_duty(FIRST), self.is_on_duty(SECOND)), (True, False))
        self.cluster.run(2)
        self.assertEqual((self.is_on_duty(FIRST), self.is_on_duty(SECOND)), (False, True))

    def test_response_reports_the_time_of_each_group(self):
        responses = [self.ask(FIRST, "join"), self.ask(FIRST, "join", group="h", base_overtime_t=6000)]
        self.assertEqual([each["config"]["BaseOvertimeT"] for each in responses], [2000, 6000])
        self.assertEqual(self.lease_ttls_ms(), [2000, 6000])

    def test_giving_up_hands_over_and_keeps_the_time(self):
        self.ask(FIRST, "join", base_overtime_t=6000)
        self.ask(SECOND, "join")
        self.ask(FIRST, "giveup")
        self.assertTrue(self.is_on_duty(SECOND))
        self.assertEqual(self.lease_ttls_ms(), [2000, 6000])
        self.ask(SECOND, "leave")
        self.assertTrue(self.is_on_duty(FIRST))

    def test_leaving_before_the_grant_leaves_no_lease(self):
        self.successResultOf(self.request(FIRST, "join", base_overtime_t=6000))
        self.ask(FIRST, "leave")
        self.assertEqual(self.lease_ttls_ms(), [])

    def test_stopping_node_hands_over_at_once(self):
        self.ask(FIRST, "join", base_overtime_t=6000)
        self.ask(SECOND, "join")
        self.elections[FIRST].stop()
        self.cluster.run(0.1)
        self.assertTrue(self.is_on_duty(SECOND))

    def test_time_that_no_lease_can_have_is_refused(self):
        for requested_ms in (99, 10**400):
            failure = self.failureResultOf(self.request(FIRST, "join", base_overtime_t=requested_ms), LimitExceeded)
            self.assertIn("from 100 to 86400000 ms", str(failure.value))

    def test_limit_on_candidacies_covers_all_leases(self):
        self.ask(FIRST, "join")
        self.ask(FIRST, "join", group="h", base_overtime_t=6000)
        self.failureResultOf(self.request(FIRST, "join", group="i", base_overtime_t=7000), LimitExceeded)
