"""Runs ``bench/compare`` briefly against real servers. The figures vary, so only their derivation is checked."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.load import CHECKOUT
from relay.test.support.requirements import require


class CompareTests(SynchronousTestCase):
    def compare(self, *arguments):
        """Run the command, and return the finished process and the path of its JSON file."""
        require("checkout")
        path = Path(self.mktemp()).absolute()
        result = subprocess.run(
            [sys.executable, CHECKOUT / "bench" / "compare", "--json", path, "--idle", "100", *arguments],
            env={**os.environ, "RELAY_BENCH_PYTHON": sys.executable},
            capture_output=True,
            text=True,
            timeout=300,
        )
        return result, path

    def test_rows_are_measured_despite_a_failure(self):
        """A row that fails is reported and sets the exit status. The others have a ratio for each round."""
        require("go", "procfs", "mosquitto")
        rows = "start-up,ack-stream,mqtt-qos1"
        result, path = self.compare("--only", rows, "--rounds", "2", "--seconds", "0.3", "--baseline", "no-such-name")
        results = json.loads(path.read_text())
        self.assertEqual((result.returncode, list(results["failed"])), (1, ["start-up"]), result.stdout + result.stderr)
        self.assertRegex(result.stdout, "start-up +FAILED: no-such-name is not a revision")

        def costs(row, side):
            return [run["server_cpu_s"] / run["count"] for run in row["details"][side]]

        mqtt, ack = results["rows"]
        self.assertEqual(mqtt["name"], "mqtt-qos1")
        self.assertEqual(ack["name"], "ack-stream")
        self.assertEqual(len(ack["values"]), 2)
        # Against a peer, a higher figure is better. Against the plain case, a lower one is.
        for row, over, under in ((mqtt, "baseline", "relay"), (ack, "relay", "baseline")):
            for value, numerator, denominator in zip(row["values"], costs(row, over), costs(row, under), strict=True):
                self.assertAlmostEqual(value, numerator / denominator)
        self.assertEqual(mqtt["verdict"] == "missed", mqtt["median"] < 1)
        self.assertEqual(ack["verdict"] == "missed", ack["median"] > 2)
        self.assertEqual({run["acknowledged"] > 0 for run in ack["details"]["relay"]}, {True})
        self.assertEqual({run["acknowledged"] for run in ack["details"]["baseline"]}, {0})

    def test_production_profile_is_measured(self):
        """Calls over wss, with tokens and JSON, complete on both relay and nats-server."""
        require("go", "procfs")
        result, path = self.compare("--only", "calls", "--rounds", "1", "--seconds", "0.3")
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        (row,) = json.loads(path.read_text())["rows"]
        self.assertEqual((row["target"]["must"], row["target"]["aim"]), (1.2, 2))
        self.assertGreater(row["median"], 0)

    def test_unknown_row_is_rejected(self):
        result, _ = self.compare("--only", "stream,nonsense")
        self.assertEqual(result.returncode, 2)
        self.assertRegex(result.stderr, "unknown name nonsense; choose from frameworks, production, .*fan-out")


class ManualTests(SynchronousTestCase):
    """Writes the results of partial runs into a copy of the manual."""

    def setUp(self):
        require("checkout")
        self.docs = Path(self.mktemp()).absolute()
        for page in ("deployment/scaling.md", "internals/benchmarks.md"):
            (self.docs / page).parent.mkdir(parents=True)
            shutil.copy(CHECKOUT / "docs" / page, self.docs / page)

    def save_run(self, *rows, **changes):
        """Return the file of a run, whose rows are given by name, kind and ratio."""
        blank = dict.fromkeys(("measured", "baseline", "baseline_measured", "unit", "load", "target", "details"), "")
        figures = [
            blank | {"row": name, "name": name, "title": name, "kind": kind, "values": [ratio]}
            for name, kind, ratio in rows
        ]
        run = {"machine": "m", "rounds": 1, "load_average": 0, "versions": [], "is_for_manual": True, "rows": figures}
        path = Path(self.mktemp()).absolute()
        path.write_text(json.dumps(run | changes))
        return path

    def write(self, *paths, call="update(runs, docs)"):
        code = f"import sys, manual, pathlib; docs, *runs = map(pathlib.Path, sys.argv[1:]); manual.{call}"
        command = [sys.executable, "-c", code, self.docs, *paths]
        return subprocess.run(command, cwd=CHECKOUT / "bench", capture_output=True, text=True, timeout=300)

    def ratios_in(self, page):
        return re.findall(r"^\| ([a-z-]+) .* (\d\.\d\d) \(", (self.docs / page).read_text("utf-8"), re.MULTILINE)

    def test_runs_are_merged_and_the_last_one_counts(self):
        first = self.save_run(("calls", "ratio", 1), ("web-single", "deployment", 2))
        second = self.save_run(("calls", "ratio", 3), ("calls", "gain", 4), ("stream", "ratio", 5))
        self.assertEqual(self.write(first, second).stderr, "")
        self.assertEqual(self.ratios_in("internals/benchmarks.md"), [("stream", "5.00"), ("calls", "3.00")])
        self.assertEqual(self.ratios_in("deployment/scaling.md"), [("web-single", "2.00")])

    def measure_calls_again(self):
        self.write(self.save_run(("stream", "ratio", 1), ("calls", "ratio", 2)))
        self.write(self.save_run(("calls", "ratio", 3), machine="other"), call="update(runs, docs, keep=True)")

    def test_kept_rows_and_new_ones_have_their_own_conditions(self):
        self.measure_calls_again()
        self.assertEqual(self.ratios_in("internals/benchmarks.md"), [("stream", "1.00"), ("calls", "3.00")])
        text = (self.docs / "internals/benchmarks.md").read_text("utf-8")
        self.assertRegex(text, r"\| stream [^†]*\n\| calls .* † \|\n\n† .* other, load average")

    def test_marked_row_is_not_given_the_conditions_of_another_run(self):
        self.measure_calls_again()
        result = self.write(self.save_run(("stream", "ratio", 4)), call="update(runs, docs, keep=True)")
        self.assertIn("would lose their conditions", result.stderr)

    def test_readme_gets_the_ratio(self):
        shutil.copy(CHECKOUT / "README.md", self.docs)
        self.write(self.save_run(("jobs-celery", "ratio", 77)), call="update_readme(runs, docs / 'README.md')")
        self.assertIn("| Celery, synced | 77.00 |", (self.docs / "README.md").read_text("utf-8"))

    def test_run_against_another_revision_is_refused(self):
        result = self.write(self.save_run(("calls", "ratio", 1), is_for_manual=False))
        self.assertIn("does not compare relay", result.stderr)
