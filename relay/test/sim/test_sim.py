"""Tests that the simulator is deterministic, passes on correct code and catches mutants."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
import sys
from collections import Counter

import attrs
from twisted.trial.unittest import SynchronousTestCase

from relay.test.sim.clients import explained
from relay.test.sim.command import main
from relay.test.sim.plants import LINES_MAX, PLANTS, behaviour
from relay.test.sim.shrink import command_of, shrink
from relay.test.sim.world import Recipe, Report, World
from relay.test.support.models.linearizability import Operation
from relay.test.support.paths import ROOT

SECONDS = 5.0


class SeedTests(SynchronousTestCase):
    def test_same_seed_gives_same_run(self) -> None:
        first, again, other = (World(Recipe(seed, seconds=SECONDS)).run() for seed in (3, 3, 4))
        self.assertEqual(first, again)
        self.assertNotEqual(first.digest, other.digest)

    def test_production_code_violates_nothing(self) -> None:
        reports = [World(Recipe(seed, seconds=SECONDS)).run() for seed in (1, 2, 5)]
        self.assertEqual([report.violation for report in reports], ["", "", ""])
        faults: Counter[str] = sum((report.faults for report in reports), Counter())
        outcomes: Counter[str] = sum((report.outcomes for report in reports), Counter())
        self.assertGreater(len(faults), 10)
        self.assertGreater(outcomes["ok"], 1000)
        self.assertGreater(outcomes["unknown"], 0)
        self.assertEqual(outcomes["undecided"], 0)

    def test_all_operations_succeed_without_faults(self) -> None:
        report = World(Recipe(7, seconds=2.0, kinds=())).run()
        self.assertEqual((report.violation, set(report.outcomes)), ("", {"ok"}))
        self.assertFalse(report.faults)

    def test_command_reports_success_and_rejects_unknown_faults(self) -> None:
        output = io.StringIO()
        with contextlib.redirect_stdout(output), contextlib.redirect_stderr(output):
            self.assertEqual(main(["--seed", "9", "--seconds", "1"]), 0)
            self.assertIn("violations   0", output.getvalue())
            self.assertRaises(SystemExit, main, ["--seed", "9", "--faults", "flood"])


class PlantTests(SynchronousTestCase):
    def caught(self, name: str) -> str:
        """Run the simulator against a mutant in a child process, and return the violation that it reports."""
        command = [sys.executable, "-m", "relay.test.sim.until_caught", "--plant", name, "1-8", "5"]
        done = subprocess.run(command, capture_output=True, text=True, check=True, cwd=ROOT, timeout=300)
        violation: str = json.loads(done.stdout.splitlines()[-1])["caught"]
        return violation

    def test_ack_before_sync_is_caught(self) -> None:
        self.assertIn("durable first", self.caught("ack-before-fsync"))

    def test_commit_without_majority_is_caught(self) -> None:
        self.assertIn("on a quorum", self.caught("commit-half-of-even"))

    def test_stale_read_is_caught(self) -> None:
        self.assertIn("not linearizable", self.caught("read-without-barrier"))

    def test_every_mutant_applies_and_compiles(self) -> None:
        for plant in PLANTS.values():
            source = (ROOT / (plant.module.replace(".", "/") + ".py")).read_text("utf-8")
            changed = plant.apply(source)
            self.assertNotEqual(changed, source, plant.name)
            self.assertLessEqual(plant.lines(), LINES_MAX, plant.name)
            compile(changed, plant.name, "exec")

    def test_fingerprint_depends_only_on_behaviour(self) -> None:
        source = 'from a import b\nlog = Logger()\ndef f(x):\n    """One."""\n    raise E(f"too {x} big", "key")\n'
        same = (
            source.replace("from a", "from a.c").replace("One", "Two").replace("too", "far too"),
            source.replace("Logger()", 'Logger(namespace="a")').replace("{x} big", "big"),
        )
        other = (source.replace('"key"', '"other"'), source.replace("raise E", "return E"))
        self.assertEqual({behaviour(variant) for variant in same}, {behaviour(source)})
        self.assertNotIn(behaviour(source), {behaviour(variant) for variant in other})


class ShrinkTests(SynchronousTestCase):
    def test_unneeded_faults_time_and_load_are_removed(self) -> None:

        def run(recipe: Recipe) -> Report:
            fails = {"power", "stall"} <= set(recipe.kinds) and recipe.seconds >= 3 and recipe.rate >= 20
            return Report(recipe, violation="one leader" if fails else "", simulated_s=min(recipe.seconds, 9.0))

        minimal = shrink(run(Recipe(1)), run=run).recipe
        self.assertEqual((set(minimal.kinds), minimal.rate), ({"power", "stall"}, 30.0))
        self.assertLess(minimal.seconds, 3.5)
        self.assertIn("--faults power,stall", command_of(attrs.evolve(minimal, kinds=("power", "stall"))))


class HistoryTests(SynchronousTestCase):
    def put(self, value: bytes, before: tuple[bytes, int] | None, called: int, returned: int | None) -> Operation:
        """Build a write whose reply showed ``before`` as the previous state."""
        return Operation("put", (value,), before, called, returned)

    def get(self, value: bytes, version: int, called: int) -> Operation:
        """Build a read that returned ``value`` and ``version``."""
        return Operation("get", None, (value, version), called, called + 1)

    def test_unanswered_write_may_or_may_not_happen(self) -> None:
        first = self.put(b"1", (b"", 0), 0, 1)
        unknown = self.put(b"2", None, 2, None)
        self.assertTrue(explained([first, unknown, self.get(b"1", 1, 10)]))
        self.assertTrue(explained([first, unknown, self.get(b"2", 2, 10)]))
        self.assertTrue(explained([first, unknown, self.put(b"3", (b"2", 2), 10, 11), self.get(b"3", 3, 12)]))
        later = self.put(b"3", None, 3, None)
        self.assertTrue(explained([first, unknown, later, self.get(b"3", 3, 10)]))

    def test_lost_write_is_detected(self) -> None:
        self.assertFalse(explained([self.put(b"1", (b"", 0), 0, 1), self.get(b"", 0, 10)]))

    def test_duplicate_write_is_detected(self) -> None:
        self.assertFalse(explained([self.put(b"1", (b"", 0), 0, 1), self.get(b"1", 2, 10)]))

    def test_stale_read_is_detected(self) -> None:
        writes = [self.put(b"1", (b"", 0), 0, 1), self.put(b"2", (b"1", 1), 2, 3)]
        self.assertFalse(explained([*writes, self.get(b"1", 1, 10)]))
