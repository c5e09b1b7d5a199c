"""Runs ``bench/compare`` briefly against real servers. The figures vary, so only their derivation is checked."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.bench.load import CHECKOUT
from relay.test.support.requirements import require

MEASURE_AGAINST_ITSELF = """
import json, sys, attrs, deployments, production

row = production.ROWS[sys.argv[1]]
baseline = row.relay
if row in production.GROUPS["tunnels"]:  # Each generator needs its own port for the service.
    baseline = production.Side(deployments.add_revision(baseline.deployment, "copy", deployments.ROOT))
row = attrs.evolve(row, baseline=baseline, options=row.options | json.loads(sys.argv[2]), warmup_count=0)
settings = production.Settings(rounds=1, seconds=float(sys.argv[3]), baseline="", sessions=0, idle_sessions=0)
((_, outcome),) = production.run([row], deployments.Pool(), settings)
if isinstance(outcome, Exception):
    raise outcome
print(json.dumps(outcome[0].as_json()))
"""


class CompareTests(SynchronousTestCase):
    def compare(self, *arguments):
        """Run the command, and return the finished process and the path of its JSON file."""
        require("checkout")
        path = Path(self.mktemp()).absolute()
        result = subprocess.run(
            [sys.executable, CHECKOUT / "bench" / "compare", "--json", path, "--idle", "100", *arguments],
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

    def test_cluster_is_measured_in_several_starts_and_at_rest(self):
        require("go", "procfs")
        result, path = self.compare("--only", "durable-3-16-one-group,resting-cluster", "--rounds=1", "--starts=2")
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        starts = re.findall(r"start (\d) of .*: leaders (?:1-0-0|0-1-0|0-0-1),", result.stdout)
        self.assertEqual(starts, ["1", "2"])
        durable, resting = json.loads(path.read_text())["rows"]
        self.assertEqual(len(durable["values"]), 2)
        self.assertGreater(resting["median"], 0)

    def test_unknown_row_is_rejected(self):
        result, _ = self.compare("--only", "stream,nonsense")
        self.assertEqual(result.returncode, 2)
        self.assertRegex(
            result.stderr, "unknown name nonsense; choose from frameworks, site, games, tunnels, production, .*fan-out"
        )


class WorkloadTests(SynchronousTestCase):
    """Runs the workloads whose peers take too long to install, with relay on both sides. Each checks its results."""

    def setUp(self):
        require("checkout", "procfs")

    def run_python(self, *arguments):
        command = [sys.executable, *arguments]
        return subprocess.run(command, cwd=CHECKOUT / "bench", capture_output=True, text=True, timeout=300)

    def measure(self, row, **options):
        for seconds in ("0.1", "5"):  # A busy host may deliver nothing in the short round.
            result = self.run_python("-c", MEASURE_AGAINST_ITSELF, row, json.dumps(options), seconds)
            if "LoadFailed: nothing arrived" not in result.stderr:
                break
        self.assertEqual(result.returncode, 0, result.stderr)
        return json.loads(result.stdout)

    def test_handler_with_pydantic(self):
        require("go")
        self.assertGreater(self.measure("call-pydantic-fastapi")["median"], 0)

    def test_new_site_over_wamp(self):
        require("go")
        self.assertGreater(self.measure("say-crossbar")["median"], 0)

    def test_single_jobs(self):
        self.assertGreater(self.measure("jobs-dramatiq")["median"], 0)

    def test_download_through_a_tunnel(self):
        require("go")
        self.assertGreater(self.measure("tunnel-http-bulk", payload=1_500_000)["median"], 0)

    def test_game_gives_bytes_and_rooms_per_core(self):
        require("npm")
        figure = self.measure("game-50", rooms=1)
        (result,) = figure["details"]["relay"]
        self.assertGreater(result["update_bytes"], 0)
        rooms = int(figure["columns"]["Rooms per core"].partition(";")[0])
        ticks_per_cpu_s = result["count"] / result["server_cpu_s"]
        self.assertApproximates(rooms, ticks_per_cpu_s / 20, 1)

    def test_idle_followers(self):
        result = self.run_python("tracked_jobs.py", "idle", "--followers=30", "--seconds=0.1")
        self.assertRegex(result.stdout, r"30 idle followers take [\d.]+% of a core", result.stderr)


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

    def test_games_have_a_table_with_their_further_columns(self):
        path = self.save_run(("game-50", "ratio", 2))
        run = json.loads(path.read_text())
        run["rows"][0]["columns"] = {"Bytes": "7; 8"}
        path.write_text(json.dumps(run))
        self.write(path)
        text = (self.docs / "internals/benchmarks.md").read_text("utf-8")
        self.assertRegex(text, r"<!-- games -->\n.* Ratio \| Bytes \|\n.*\n\| game-50 .* 7; 8 \|\n")

    def test_readme_gets_the_ratio(self):
        shutil.copy(CHECKOUT / "README.md", self.docs)
        self.write(self.save_run(("jobs-celery", "ratio", 77)), call="update_readme(runs, docs / 'README.md')")
        self.assertIn("| Celery on Redis | 77.00 (77.0\N{EN DASH}77.0) |", (self.docs / "README.md").read_text("utf-8"))

    def test_run_against_another_revision_is_refused(self):
        result = self.write(self.save_run(("calls", "ratio", 1), is_for_manual=False))
        self.assertIn("does not compare relay", result.stderr)
