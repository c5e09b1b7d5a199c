"""Tests for ``relay bench raft`` with three replication-only nodes, three relay nodes, and etcd if installed."""

from __future__ import annotations

import json
import shutil
from unittest.mock import patch

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.bench import raft
from relay.cli.bench import bench
from relay.test.support.requirements import require


class RaftBenchTests(SynchronousTestCase):
    def test_each_installed_cluster_is_measured(self):
        require("go")  # for the load generator
        words = ["raft", "--window=20", "--seconds=0.5", "--warmup=0.1", "--rounds=1", "--json"]
        real_which = shutil.which
        with patch.object(shutil, "which", lambda name, **more: None if "etcd" in name else real_which(name, **more)):
            result = CliRunner().invoke(bench, words, catch_exceptions=False)
        self.assertEqual(result.exit_code, 0, result.output)
        figures = json.loads(result.stdout)
        rows = {row["server"]: row for row in figures["rows"]}
        self.assertEqual((sorted(rows), list(figures["missing"])), (["relay", "relay (log)"], ["etcd"]))
        for row in rows.values():
            self.assertEqual((row["outstanding"], row["errors"]), (20, 0), row)
            self.assertGreater(row["rate"], 0)
            self.assertGreater(row["cpu_us"], 0)
        lines = raft.table(figures)
        self.assertIn("etcd: skipped: not installed: etcd, etcdctl", lines[-1])
        self.assertEqual(len(lines), 4)

    def test_rounds_are_summarized_by_median(self):
        cell = {"p50_ms": 1.0, "p99_ms": 2.0, "cpu_us": 3.0, "generator_cpu_us": None, "errors": 0, "first_error": ""}
        summary = raft._median([{**cell, "rate": rate} for rate in (5.0, 1.0, 3.0)])
        self.assertEqual(summary["rate"], 3.0)
        self.assertEqual(summary["rate_min"], 1.0)
        self.assertEqual(summary["rate_max"], 5.0)
        self.assertIsNone(summary["generator_cpu_us"])
