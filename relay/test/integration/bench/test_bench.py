"""A quick benchmark that compares relay's reactor with Twisted's, and a handler call with a bare echo.

The tests check only ratios of server CPU time per delivery. Both sides are measured alternately in the same run, so
other load on the host affects them equally. ``bench/compare`` is the full benchmark.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections import Counter
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import attrs
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.bench import dialects, durable, echo_server, history, python_load, recovery
from relay.bench import load as generator
from relay.bench.load import Load, LoadFailed, percentile_us, run, run_all
from relay.bench.measurement import Measurement
from relay.bench.plot import render_chart, short
from relay.bench.server import Server, bare_echo, benchmark_node, divide_cores, node_config
from relay.bench.workloads import NAMES, loads_for_workload
from relay.cli.bench import bench
from relay.errors import ConfigError
from relay.node.plugins import import_attribute
from relay.test.support.requirements import require

EPOLL_RATIO = 1.3
BARE_RATIO = 0.35
ROUNDS = 3
SECONDS = 0.5
LONG_ENOUGH_S = 2.0
"""Long enough for a load to deliver something, even if a busy host stalls a process."""
ONE_TO_ONE = {"connections": 50, "window": 50}


def cpu_us(server: Server, load: Load) -> float:
    """Return the server's CPU time per delivery."""
    result = run(attrs.evolve(load, seconds=SECONDS, warmup=0.1), server.pid)
    assert result.cpu_us, result
    return result.cpu_us


class QuickBenchTests(SynchronousTestCase):
    def setUp(self):
        require("uvloop", "procfs", "go")

    def test_cpu_cost_ratios_meet_targets(self):
        """Compares a push on relay's reactor with one on epoll, and a handler call with a server that only echoes."""
        by_reactor = []
        by_bare = []
        with benchmark_node("uv") as ours, benchmark_node("epoll") as theirs, bare_echo("uv") as bare:
            for _ in range(ROUNDS):
                (on_uv,) = loads_for_workload("one-to-one", ours.addresses["tcp"], **ONE_TO_ONE)
                (on_epoll,) = loads_for_workload("one-to-one", theirs.addresses["tcp"], **ONE_TO_ONE)
                by_reactor.append(cpu_us(theirs, on_epoll) / cpu_us(ours, on_uv))
                (call,) = loads_for_workload("echo", ours.addresses["tcp"])
                (echo,) = loads_for_workload("echo", bare.addresses["tcp"], dialect="bare")
                by_bare.append(cpu_us(bare, echo) / cpu_us(ours, call))
        # Use the best round, because other load on the host mostly makes a round look worse.
        self.assertGreaterEqual(max(by_reactor), EPOLL_RATIO, by_reactor)
        self.assertGreaterEqual(max(by_bare), BARE_RATIO, by_bare)


class GeneratorTests(SynchronousTestCase):
    def test_every_workload_runs_without_errors(self):
        require("go")
        cases = [(name, "tcp", "relay") for name in NAMES]
        cases += [("one-to-one", "unix", "relay-json"), ("echo", "ws", "relay"), ("rpc", "ws", "relay-json")]
        with benchmark_node() as server:
            for name, transport, dialect in cases:
                small: Any = {"connections": 6, "seconds": 0.05, "warmup": 0.02}
                if name == "channels":
                    small["channels"] = 20
                if name in ("queue", "durable"):
                    small["seconds"] = 1.0  # the first response waits for a commit
                for longer in (1, 10, 6):  # a busy host may deliver nothing in the shorter runs
                    small["seconds"] *= longer
                    result = run_all(
                        loads_for_workload(name, server.addresses[transport], dialect=dialect, **small), server.pid
                    )
                    delivered = result.count or name == "idle"
                    if delivered:
                        break
                self.assertTrue(delivered and not result.errors, (name, transport, dialect, result))

    def test_compiled_generator_is_chosen_when_possible(self):
        compiled = ("tcp://h:1", "unix:///s", "ws://h/ws", "ws://h/socket.io/?EIO=4&transport=websocket")
        python = ("kcp://h:1", "quic://h:1", "tcp://h:1?key=abc", "unix:///s?prefer=1&key=abc")
        self.assertEqual([generator.compiled_for(url) for url in compiled], [True] * 4)
        self.assertEqual([generator.compiled_for(url) for url in python], [False] * 4)

    def test_python_generator_gives_same_result_format(self):
        self.patch(generator, "choose_generator", lambda: ([sys.executable, "-m", python_load.__name__], "asked for"))
        with benchmark_node() as server:
            for name in ("echo", "fan-out", "one-to-one", "queue", "durable"):
                (load,) = loads_for_workload(
                    name, server.addresses["tcp"], connections=5, seconds=LONG_ENOUGH_S, warmup=0.05
                )
                result = run(load, server.pid)
                self.assertTrue(result.count and not result.errors and result.latency_us["p50"], (name, result))
            with self.assertRaises(LoadFailed):
                run(Load("spread", server.addresses["tcp"]))

    def test_bench_command_measures_running_node(self):
        with contextlib.ExitStack() as stack:
            server = stack.enter_context(benchmark_node())
            plot = self.mktemp()
            options = [
                "--seconds",
                str(LONG_ENOUGH_S),
                "--warmup",
                "0.05",
                "--connections",
                "4",
                "--json",
                "--plot",
                plot,
            ]
            result = CliRunner().invoke(bench, ["echo", "--url", server.addresses["tcp"], *options])
        self.assertIsNone(result.exception, result.output)
        report = json.loads(result.stdout.splitlines()[-1])
        self.assertGreater(report["count"], 0)
        self.assertEqual((report["errors"], report["load"]["connections"]), (0, 4))
        ElementTree.fromstring(Path(plot).read_text("utf-8"))

    def test_other_transports_use_client_library(self):
        for transport in ("secure", "udps"):
            options = ["--seconds", str(LONG_ENOUGH_S), "--warmup", "0.05", "--connections", "3", "--json"]
            result = CliRunner().invoke(bench, ["echo", "--transport", transport, *options])
            self.assertIsNone(result.exception, result.output)
            report = json.loads(result.stdout.splitlines()[-1])
            self.assertGreater(report["count"], 0)
            self.assertEqual((report["errors"], report["generator"]), (0, "python"))
        refused = CliRunner().invoke(bench, ["echo", "--url", "gopher://127.0.0.1:1"])
        self.assertIsInstance(refused.exception, ConfigError)

    def test_load_is_divided_among_processes(self):
        shares = loads_for_workload("one-to-one", "tcp://x:1", processes=4, connections=100, rate=10.0)
        self.assertEqual([share.connections for share in shares], [25] * 4)
        self.assertEqual(sum(share.rate for share in shares), 10.0)
        self.assertEqual(len({share.user for share in shares}), 4)


class OrdinaryNodeTests(SynchronousTestCase):
    """The node has neither the echo plugin nor a durable history."""

    def run_bench(self, workload):
        with benchmark_node(more={"handlers": {}, "channels": []}) as server:
            options = ["--url", server.addresses["tcp"], "--seconds=0.5", "--warmup=0.1", "--connections=3"]
            return CliRunner().invoke(bench, [workload, *options])

    def test_workloads_that_call_the_node_name_the_plugin(self):
        for workload in ("echo", "mixed"):
            error = self.run_bench(workload).exception
            self.assertIsInstance(error, LoadFailed)
            self.assertIn(f"{echo_server.__name__}:plugin", str(error))

    def test_durable_workload_names_its_channel_rule(self):
        self.assertIn('pattern: "durable.**"', self.run_bench("durable").output)


class FeatureBenchmarkTests(SynchronousTestCase):
    def figures(self, *arguments: str) -> dict[str, dict[str, Any]]:
        """Run ``relay bench``, and return its figures by name."""
        result = CliRunner().invoke(bench, [*arguments, "--json"])
        self.assertIsNone(result.exception, result.output)
        report = json.loads(result.stdout.splitlines()[-1])
        self.assertEqual(report["workload"], arguments[0])
        return {figure["name"]: figure for figure in report["figures"]}

    def test_history_cost_is_measured(self):
        cost = history.cost(1, True, 15)
        self.assertGreater(cost.kept_us, cost.plain_us)
        self.assertGreater(cost.plain_us, 0)

    def test_durable_publications_are_measured(self):
        require("go")
        self.patch(durable, "ROUND_S", 10.0)
        for name in ("MANY_S", "ONE_S", "BARE_S"):
            self.patch(durable, name, 0.4)
        figures = self.figures("durable", "--connections", "8", "--window", "40", "--seconds", "1")
        ratio = figures["durable publish, many publishers, rate relative to plain SQLite"]
        self.assertEqual(len(ratio["beside"]["ratios"]), 3)
        self.assertEqual(ratio["beside"]["errors"], 0)
        self.assertEqual(ratio["least"], 0.6)
        self.assertEqual(ratio["met"], ratio["value"] >= 0.6)
        for batch in ratio["beside"]["batches"]:
            self.assertTrue(1 <= batch <= 40, batch)
        self.assertGreater(figures["durable publish, one publisher, p50 relative to plain SQLite"]["value"], 0)

    def test_stored_data_is_recovered(self):
        self.patch(recovery, "PUBLICATIONS", 700)
        self.patch(recovery, "QUEUES", 1500)
        figures = {**self.figures("recovery"), **self.figures("queues")}
        for name in ("recovery of 700 messages, memory", "recovery of 700 messages, durable", "resident memory"):
            self.assertGreater(figures[name]["value"], 0)

    def test_api_publications_are_measured(self):
        figures = self.figures("api", "--seconds", "1")
        self.assertEqual(len(figures), 6)
        for name, figure in figures.items():
            self.assertGreater(figure["value"], 0, name)

    def test_dialect_echoes_are_measured(self):
        with dialects.serving("auto") as server:
            for _, *sides, size, _ in dialects.COMPARED:
                for side in sides:
                    self.assertGreater(dialects.cost_us(server, side, size, 2, 2, 0), 0)

    def test_targets_are_compared_in_right_direction(self):
        self.assertEqual([Measurement("", 2, "", most).met for most in (1, 2, None)], [False, True, None])
        self.assertEqual([Measurement("", 2, "", None, {}, least).met for least in (3, 2)], [False, True])
        self.assertIn("at least 3: missed", Measurement("", 2, "", None, {}, 3).line())


class OlderCheckoutTests(SynchronousTestCase):
    """``bench/compare --beside`` starts an older checkout with this checkout's configuration."""

    def test_plugin_path_names_the_echo_plugin(self):
        config, _ = node_config(Path(self.mktemp()), "uv")
        (reference,) = config["handlers"]["plugins"]
        self.assertIs(import_attribute(reference, "handlers.plugins"), echo_server.plugin)


class PercentileTests(SynchronousTestCase):
    @given(st.lists(st.integers(0, 10**12), min_size=1, max_size=50), st.floats(0.01, 1.0))
    def test_percentiles_are_within_one_bucket(self, values: list[int], part: float):
        """Each percentile of the log histogram is the exact one, or at most 1.6 % (one bucket) above."""
        histogram = Counter(python_load.bucket_ns(value) for value in values)
        rank = next(i for i in range(1, len(values) + 1) if i >= part * len(values))
        exact = sorted(values)[rank - 1]
        estimate = percentile_us(histogram, part) * 1000
        self.assertTrue(exact - 1 <= estimate <= exact * 65 / 64 + 2, (exact, estimate))

    def test_chart_is_well_formed(self):
        for log in (False, True):
            svg = render_chart("a < b & c", "x", "y", {"<one>": [(1, 5), (1000, 70)], "two": [(3, 0.5)]}, log, log)
            root = ElementTree.fromstring(svg)
            circles = root.findall("{http://www.w3.org/2000/svg}circle")
            self.assertEqual(len(circles), 3)
            for circle in circles:
                self.assertTrue(0 < float(circle.attrib["cx"]) < 640 and 0 < float(circle.attrib["cy"]) < 400)
        self.assertEqual([short(number) for number in (0.5, 1500, 2e6)], ["0.5", "1.5k", "2M"])
        with self.assertRaises(ValueError):
            render_chart("", "", "", {})

    def test_server_and_load_get_separate_cores(self):
        usable = os.sched_getaffinity(0)
        server, load = divide_cores()
        self.assertTrue(server <= usable and load <= usable)
        self.assertEqual(server.isdisjoint(load), len(usable) > 1)
