"""Checks that a real node logs the scheduled runs that it was down for, and that this leaves its keys alone."""

import asyncio
import time

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.core.queues.schedule_progress import FILE_NAME
from relay.test.support.polling import until, wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, running
from relay.test.support.servers.redis_process import RedisProcess

SETTINGS = {
    "schedules": [{"name": "tick", "cron": "* * * * * *", "queue": "ticks", "missed_s": 0}],
    "auth": {"anonymous": {"permissions": {"call": ["$raft.**", "$admin.**"], "manage": ["**"]}}},
}


def restart_after_a_run(node):
    node.stop()
    stopped_s = time.time()
    node.log_file.unlink()
    wait_until(lambda: time.time() > stopped_s + 1, "a run to be due")
    node.start()


class SkippedRunTests(SynchronousTestCase):
    def check_downtime_is_logged(self, node):
        self.addCleanup(node.close)
        node.start().wait_until((node.folder / "data" / FILE_NAME).exists)
        restart_after_a_run(node)
        node.wait_until(lambda: "schedule tick: skipped the run" in node.log)
        self.assertNotIn("another node", node.log)
        self.assertNotIn("Traceback", node.log)

    def test_single_node(self):
        self.check_downtime_is_logged(NodeProcess(SETTINGS))

    def test_workers(self):
        self.check_downtime_is_logged(NodeProcess(SETTINGS | {"workers": 2}))

    def test_cluster_of_one_node(self):
        self.check_downtime_is_logged(ClusterProcesses(1, **SETTINGS).nodes[1])


async def revision_after_two_runs(node):
    async with await connect(node.tcp) as client:

        async def count_jobs():
            return len((await client.call("$admin.queue.peek", {"queue": "ticks", "limit": 100})).value["messages"])

        async def has_run_twice():
            return await count_jobs() >= before + 2

        before = await count_jobs()
        await until(has_run_twice, "two runs")
        return (await client.call("$raft.range", {"prefix": ""})).value["revision"]


class SharedStoreTests(SynchronousTestCase):
    def setUp(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        self.settings = SETTINGS | {"store": {"kind": "redis"}, "redis": {"address": redis.address}}

    def test_runs_take_no_revisions_from_the_history_of_the_keys(self):
        with running(self.settings) as node:
            before = asyncio.run(revision_after_two_runs(node))
            self.assertEqual(asyncio.run(revision_after_two_runs(node)), before)

    def test_warning_says_that_another_node_may_have_enqueued_the_run(self):
        with running(self.settings) as node:
            asyncio.run(revision_after_two_runs(node))
            restart_after_a_run(node)
            node.wait_until(lambda: "schedule tick: skipped the run" in node.log)
            self.assertIn("unless another node was running then", node.log)
