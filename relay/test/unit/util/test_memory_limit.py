"""Tests for reading the memory limit of a container."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.util.memory_limit import memory_limit_bytes


class MemoryLimitTests(SynchronousTestCase):
    def limit_with(self, files):
        root = Path(self.mktemp())
        for name, text in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(text + "\n")
        return memory_limit_bytes(root)

    def test_limit_of_a_parent_cgroup_applies(self):
        files = {
            "proc/self/cgroup": "0::/pod/relay",
            "sys/fs/cgroup/pod/relay/memory.max": "max",
            "sys/fs/cgroup/pod/memory.max": "5000",
        }
        self.assertEqual(self.limit_with(files), 5000)

    def test_cgroup_v1_that_is_mounted_as_the_root(self):
        files = {"proc/self/cgroup": "4:memory:/docker/abc", "sys/fs/cgroup/memory/memory.limit_in_bytes": "7000"}
        self.assertEqual(self.limit_with(files), 7000)

    def test_cgroup_v1_with_the_limit_on_a_hidden_parent(self):
        files = {
            "proc/self/cgroup": "4:memory:/ecs/task/container",
            "sys/fs/cgroup/memory/memory.limit_in_bytes": str(2**63 - 4096),
            "sys/fs/cgroup/memory/memory.stat": "cache 1\nhierarchical_memory_limit 9000\nhierarchical_memsw_limit 2",
        }
        self.assertEqual(self.limit_with(files), 9000)

    def test_unlimited_cgroup_gets_the_memory_of_the_host(self):
        files = {"proc/self/cgroup": "4:memory:/", "sys/fs/cgroup/memory/memory.limit_in_bytes": str(2**63 - 4096)}
        self.assertEqual(self.limit_with(files), self.limit_with({}))
