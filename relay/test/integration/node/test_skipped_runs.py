"""Checks that a real node logs the scheduled runs that it was down for, whatever its store."""

import shutil
import time

from twisted.trial.unittest import SynchronousTestCase

from relay.core.queues.schedule_progress import FILE_NAME
from relay.test.support.polling import wait_until
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess

SETTINGS = {"schedules": [{"name": "tick", "cron": "* * * * * *", "queue": "ticks", "missed_s": 0}]}


class SkippedRunTests(SynchronousTestCase):
    def check_downtime_is_logged(self, node, is_recorded=None, loses_disk=False):
        self.addCleanup(node.close)
        data = node.folder / "data"
        node.start().wait_until(is_recorded or (data / FILE_NAME).exists)
        node.stop()
        stopped_s = time.time()
        node.log_file.unlink()
        if loses_disk:
            shutil.rmtree(data)

        wait_until(lambda: time.time() > stopped_s + 1, "a run to be due")
        node.start().wait_until(lambda: "schedule tick: skipped the run" in node.log)
        self.assertNotIn("Traceback", node.log)

    def test_single_node(self):
        self.check_downtime_is_logged(NodeProcess(SETTINGS))

    def test_workers(self):
        self.check_downtime_is_logged(NodeProcess(SETTINGS | {"workers": 2}))

    def test_cluster(self):
        self.check_downtime_is_logged(ClusterProcesses(1, **SETTINGS).nodes[1])

    def test_redis_store_without_a_lasting_disk(self):
        redis = RedisProcess("--rdbcompression", "no")
        self.addCleanup(redis.close)
        redis.start()

        def is_recorded():
            return any(b"settled_s" in (redis.call("DUMP", key) or b"") for key in redis.call("KEYS", "*"))

        node = NodeProcess(SETTINGS | {"store": {"kind": "redis"}, "redis": {"address": redis.address}})
        self.check_downtime_is_logged(node, is_recorded, loses_disk=True)
