"""Tests which failures of the store in Redis a node reports as problems."""

import math

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.redis import Redis
from relay.config.store import Store
from relay.node.assembly import service_classes
from relay.node.redis.state import RedisStateService
from relay.node.redis.storage import RedisStorageService
from relay.node.service import NodeServices
from relay.redis.client import FULL_S, RedisClient
from relay.redis.state.queue_partition import FENCED
from relay.test.support.fixtures.core import Core

NEW_OWNER = f"{FENCED}the queue has a new owner"


class StoreProblemTests(SynchronousTestCase):
    def setUp(self):
        config = Config(data=self.mktemp(), store=Store(kind="redis"), redis=Redis())
        clock = self.clock = Core().clock
        clock.getThreadPool = lambda: None
        self.node = NodeServices(config, clock, service_classes(config))
        self.service = self.node[RedisStateService]
        self.patch(RedisClient, "up", True)
        self.roster = self.service.processes
        self.roster._renewed_until = math.inf

    def is_reported(self, error):
        self.service._maintainers[0].error = error
        return any(error in problem.message for problem in self.service.problems())

    def test_problem_of_a_full_redis_ends_without_another_write(self):
        self.patch(RedisClient, "has_connected", True)
        storage = self.node[RedisStorageService]
        storage.client.mark_full()
        self.assertEqual([problem.kind for problem in storage.problems()], ["redis"])

        self.clock.advance(FULL_S)
        self.assertEqual(list(storage.problems()), [])

    def test_fencing_after_a_pause_is_not_reported(self):
        self.roster._renewed_until = 0.0
        self.assertFalse(self.is_reported(NEW_OWNER))

    def test_fencing_after_a_change_of_the_roster_is_not_reported(self):
        self.roster.settles_at_s = math.inf
        self.assertFalse(self.is_reported(NEW_OWNER))

    def test_unexplained_fencing_is_reported(self):
        """Redis may have lost a write."""
        self.assertTrue(self.is_reported(NEW_OWNER))

    def test_other_error_after_a_change_of_the_roster_is_reported(self):
        self.roster.settles_at_s = math.inf
        self.assertTrue(self.is_reported("redis: NOPERM"))
