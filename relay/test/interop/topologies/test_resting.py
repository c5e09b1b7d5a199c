"""Counts the timers that fire on a resting node, so that a new poller does not go unnoticed.

A busy machine can only lower the counts. If a test fails, give the new work a timer only while it has something to do,
or do it in a service's ``tick``.
"""

import asyncio

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.test.support.servers.cluster_processes import cluster
from relay.test.support.servers.node_process import running
from relay.test.support.servers.redis_process import sharing

CONFIG = {"handlers": {"plugins": ["relay.test.support.timer_census:TimerCensus"]}}
WINDOW_S = 2
WINDOWS_MAX = 20


class RestingNodeTests(SynchronousTestCase):
    def assert_rests(self, node, timers_per_s_max):
        async def count_timers():
            async with await connect(node.tcp, user="ann") as client:
                for _ in range(WINDOWS_MAX):  # A new node polls until it has settled.
                    reply = await client.call("timers.count", WINDOW_S)
                    rates = reply.value
                    if sum(rates.values()) <= timers_per_s_max:
                        break
                return rates

        rates = asyncio.run(count_timers())
        self.assertIn("ClockWatch._poll", rates)
        self.assertLessEqual(sum(rates.values()), timers_per_s_max, rates)

    def test_alone(self):
        node = self.enterContext(running(CONFIG))
        self.assert_rests(node, 20)

    def test_with_workers(self):
        node = self.enterContext(running({**CONFIG, "workers": 2}))
        self.assert_rests(node, 23)

    def test_cluster(self):
        processes = self.enterContext(cluster(**CONFIG))
        for node in processes.nodes.values():
            self.assert_rests(node, 58)

    def test_redis(self):
        _, (node,) = self.enterContext(sharing(1, {**CONFIG, "store": {"kind": "redis"}}))
        self.assert_rests(node, 45)
