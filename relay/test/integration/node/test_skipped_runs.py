"""Checks that a real node makes up or logs the runs that it was down for, and that this leaves its keys alone."""

import asyncio
import time

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.core.queues.schedule_progress import FILE_NAME, ScheduleProgress
from relay.test.support.polling import until, wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, backdate_schedules, running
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


def count_daily_jobs(node):
    async def peek():
        async with await connect(node.tcp) as client:
            return (await client.call("$admin.queue.peek", {"queue": "daily"})).value["messages"]

    return len(asyncio.run(peek()))


class MissedRunTests(SynchronousTestCase):
    def check_run_is_made_up_once(self, create_node):
        """The node's records say that it has had the schedule for a day, and the run was due two hours ago."""
        cron = time.strftime("%M %H * * *", time.gmtime(time.time() - 7200))
        node = create_node(SETTINGS | {"schedules": [{"name": "daily", "cron": cron, "queue": "daily"}]})
        self.addCleanup(node.close)
        progress_file = node.folder / "data" / FILE_NAME
        node.start().wait_until(progress_file.exists)
        self.assertEqual(count_daily_jobs(node), 0)

        for _ in range(2):
            node.stop()
            backdate_schedules(progress_file.parent)
            node.start().wait_until(lambda: has_settled(progress_file, after_s=time.time() - 10_800))
            self.assertEqual(count_daily_jobs(node), 1)

    def test_single_node(self):
        self.check_run_is_made_up_once(NodeProcess)

    def test_cluster_of_one_node(self):
        self.check_run_is_made_up_once(lambda settings: ClusterProcesses(1, **settings).nodes[1])

    def test_redis_store(self):
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start()
        store = {"store": {"kind": "redis"}, "redis": {"address": redis.address}}
        self.check_run_is_made_up_once(lambda settings: NodeProcess(settings | store))


def has_settled(progress_file, after_s):
    progress = ScheduleProgress()
    progress.load(progress_file.parent)
    return progress.is_settled("daily", after_s)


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
