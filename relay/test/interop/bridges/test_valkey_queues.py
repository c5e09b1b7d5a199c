"""Runs the tests of the queue store on a real Valkey server."""

from relay.test.support.fixtures.redis import RedisTestCase
from relay.test.support.scenarios.redis_queues import RedisQueueScenarios


class ValkeyQueueTests(RedisQueueScenarios, RedisTestCase):
    valkey = True
