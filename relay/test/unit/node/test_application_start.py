"""The node's readiness waits for its plugins, but not for ever."""

from twisted.internet.defer import Deferred

from relay.node.health import HealthService
from relay.test.support.fixtures.in_process import InProcessCase


class Slow:
    name = "slow"

    def __init__(self):
        self.started = Deferred()

    def start(self, node):
        return self.started


class ReadinessTests(InProcessCase):
    def setUp(self):
        self.plugin = Slow()
        self.start(self.plugin)
        self.health = self.service.parts[HealthService]

    def test_node_is_ready_when_the_plugin_has_started(self):
        self.clock.advance(50)
        self.assertEqual((self.health.reported_state(), self.health.current_problems()), ("starting", []))
        self.plugin.started.callback(None)
        self.settle()
        self.assertEqual(self.health.reported_state(), "ready")

    def test_cluster_status_does_not_wait(self):
        self.assertEqual(self.health.summary().state, "ready")

    def test_wait_can_be_excluded(self):
        self.assertEqual(self.health.reported_state({"application"}), "ready")

    def test_endless_start_is_a_problem_until_it_ends(self):
        self.clock.advance(60)
        (problem,) = self.health.current_problems()
        self.assertEqual((self.health.reported_state(), problem.kind), ("ready", "application"))
        self.assertIn("the plugin slow has not started within handlers.start_wait_s", problem.message)
        self.plugin.started.callback(None)
        self.settle()
        self.assertEqual(self.health.current_problems(), [])
