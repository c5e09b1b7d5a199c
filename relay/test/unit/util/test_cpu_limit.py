"""Tests for reading the CPU quota of a container."""

import os
from functools import partial
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.workers import identity
from relay.util.cpu_limit import usable_cores


class CpuLimitTests(SynchronousTestCase):
    def setUp(self):
        self.patch(os, "sched_getaffinity", lambda pid: set(range(32)))

    def root_with(self, files):
        root = Path(self.mktemp())
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text + "\n")
        return root

    def test_quota_of_a_parent_cgroup_is_rounded_up(self):
        files = {
            "proc/self/cgroup": "0::/pod/relay",
            "sys/fs/cgroup/pod/relay/cpu.max": "max 100000",
            "sys/fs/cgroup/pod/cpu.max": "250000 100000",
        }
        self.assertEqual(usable_cores(self.root_with(files)), 3)

    def test_cgroup_v1(self):
        files = {
            "proc/self/cgroup": "3:cpu,cpuacct:/docker/abc",
            "sys/fs/cgroup/cpu/docker/cpu.cfs_quota_us": "-1",
            "sys/fs/cgroup/cpu/docker/cpu.cfs_period_us": "100000",
            "sys/fs/cgroup/cpu/cpu.cfs_quota_us": "50000",
            "sys/fs/cgroup/cpu/cpu.cfs_period_us": "100000",
        }
        self.assertEqual(usable_cores(self.root_with(files)), 1)

    def test_quota_adds_no_cores(self):
        files = {"proc/self/cgroup": "0::/", "sys/fs/cgroup/cpu.max": "6400000 100000"}
        self.assertEqual(usable_cores(self.root_with(files)), 32)

    def test_automatic_number_of_workers_follows_the_quota(self):
        root = self.root_with({"proc/self/cgroup": "0::/", "sys/fs/cgroup/cpu.max": "200000 100000"})
        self.patch(identity, "usable_cores", partial(usable_cores, root))
        self.assertEqual(identity.worker_count(Config(workers="auto")), 2)
