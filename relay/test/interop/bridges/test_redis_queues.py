"""Runs the tests of the queue store on a real Redis server."""

from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.scenarios.redis_queues import RedisQueueScenarios


class RedisQueueTests(RedisQueueScenarios, RedisTestCase):
    valkey = False
