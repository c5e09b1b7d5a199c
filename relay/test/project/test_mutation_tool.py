"""Tests for ``bin/mutate``: which mutants it finds, what they do, and when one counts as killed."""

import gc
import json
import runpy
import subprocess
import sys
import tempfile
import textwrap
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.paths import ROOT
from relay.test.tools.discovery import qualified
from relay.test.tools.mutation import record, runner, targets
from relay.test.tools.mutation.mutants import STATEMENT, draw_sample, find_mutants, install_mutants
from relay.test.tools.mutation.switches import Switches

PATH = "mutated_door.py"
DOOR = '''
"""A module to mutate."""
from __future__ import annotations

def enter(user, is_open, visitors):
    if not is_open:
        raise PermissionError
    visitors.append(user)
    return user == "ann" and is_open

def drain(items):
    while items:
        items.pop()
'''


class MutationCase(SynchronousTestCase):
    def setUp(self):
        self.root = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def find(self, source):
        (self.root / PATH).write_text(textwrap.dedent(source))
        return find_mutants(self.root, PATH)

    def install_door(self):
        self.mutants = self.find(DOOR)
        install_mutants(self.root, self.mutants, self.root / "switches")
        self.switches = Switches(self.root / "switches")

    def number_of(self, operator, code):
        return [(mutant.operator, mutant.code) for mutant in self.mutants].index((operator, code))


class FindingTests(MutationCase):
    def deletable(self, *lines, name="function"):
        body = "".join(f"    {line}\n" for line in lines)
        return [mutant.code for mutant in self.find(f"async def {name}(a):\n{body}") if mutant.kind == STATEMENT]

    def test_statements_with_an_effect_are_deleted(self):
        statements = ["a.close()", "await a", "a.b = 1", "a[0] += 1", "del a[0]", "raise a"]
        self.assertEqual(self.deletable(*statements), statements)

    def test_only_an_early_return_is_deleted(self):
        lines = "if a: return 1", "if a.b: return 2", "else: return 3"
        self.assertEqual(self.deletable(*lines), ["return 1"])

    def test_logging_docstrings_imports_and_local_variables_are_kept(self):
        self.assertEqual(self.deletable('"""Text."""', "import os", "log.warn(a)", "a._log.info(a)", "b = a.b"), [])

    def test_attributes_that_a_constructor_creates_are_kept(self):
        self.assertEqual(self.deletable("a.b = 1", "a.start()", name="__init__"), ["a.start()"])

    def test_half_of_a_sample_are_statements(self):
        sample = draw_sample(self.find(DOOR), seed=1, count=4)
        self.assertEqual([mutant.kind for mutant in sample].count(STATEMENT), 2)

    def test_seed_decides_the_sample(self):
        population = self.find(DOOR)
        self.assertEqual(draw_sample(population, 1, 4), draw_sample(population[::-1], 1, 4))
        self.assertNotEqual(draw_sample(population, 1, 4), draw_sample(population, 2, 4))

    def test_repeated_statements_are_different_mutants(self):
        first, second = self.find("def function(a):\n    a.pop()\n    a.pop()")
        self.assertNotEqual(first.id, second.id)

    def test_every_target_and_test_module_exists(self):
        self.assertTrue(targets.find_targets())
        names = [*targets.find_unit_tests(), *targets.SERVER_TESTS]
        self.assertEqual([name for name in names if qualified(name) == name], [])


class SwitchTests(MutationCase):
    def setUp(self):
        super().setUp()
        self.install_door()
        self.enter = runpy.run_path(str(self.root / PATH))["enter"]

    def turn_on(self, operator, code):
        self.switches.reset(active=self.number_of(operator, code))

    def test_module_is_unchanged_while_no_mutant_is_on(self):
        visitors = []
        self.assertEqual([self.enter("ann", True, visitors), self.enter("bob", True, visitors)], [True, False])
        self.assertRaises(PermissionError, self.enter, "cy", False, visitors)
        self.assertEqual(visitors, ["ann", "bob"])

    def test_deleted_statement_does_not_run(self):
        self.turn_on("delete", "visitors.append(user)")
        visitors = []
        self.enter("ann", True, visitors)
        self.assertEqual(visitors, [])

    def test_each_change_of_a_condition_takes_effect(self):
        comparison = "user == 'ann'"
        for change in ("negate", comparison), ("force true", comparison), ("swap and/or", f"{comparison} and is_open"):
            self.turn_on(*change)
            self.assertTrue(self.enter("bob", True, []), change)

    def test_removal_of_a_guard_is_reached_only_where_the_guard_takes_effect(self):
        number = self.number_of("force false", "not is_open")
        self.enter("ann", True, [])
        self.assertNotIn(number, self.switches.find_reached())
        self.assertRaises(PermissionError, self.enter, "ann", False, [])
        self.assertIn(number, self.switches.find_reached())


class VerdictTests(MutationCase):
    def judge(self, test_body, deleted):
        """Return the verdict of a test with this body on the deletion of a statement."""
        self.install_door()
        header = "import subprocess, sys, unittest\nfrom pathlib import Path\nfrom mutated_door import drain, enter\n"
        test = f"class Tests(unittest.TestCase):\n def test_door(self):\n  {test_body}\n"
        (self.root / "door_checks.py").write_text(header + test)
        self.patch(sys, "path", [str(self.root), *sys.path])
        for module in ("mutated_door", "door_checks"):
            self.addCleanup(sys.modules.pop, module, None)
        self.addCleanup(gc.unfreeze)

        mutant_runner = runner.MutantRunner(self.mutants, self.switches, budget_cpu_s=1)
        mutant_runner.add_tests("door_checks")
        verdict, _ = mutant_runner.judge(self.number_of("delete", deleted))
        return verdict

    def test_failing_test_kills(self):
        test = "self.assertRaises(PermissionError, enter, 'ann', False, [])"
        self.assertEqual(self.judge(test, "raise PermissionError"), record.KILLED)

    def test_mutant_survives_a_test_that_ignores_its_effect(self):
        self.assertEqual(self.judge("enter('ann', True, [])", "visitors.append(user)"), record.SURVIVED)

    def test_mutant_in_code_that_no_test_runs_is_not_reached(self):
        self.assertEqual(self.judge("enter('ann', True, [])", "raise PermissionError"), record.NOT_REACHED)

    def test_endless_loop_is_no_kill(self):
        self.patch(runner, "TIMEOUT_CPU_S", 0.3)
        self.assertEqual(self.judge("drain([1])", "items.pop()"), record.TIMED_OUT)

    def test_failure_that_also_happens_without_the_mutant_is_no_kill(self):
        passes_only_once = f"drain([]); enter('ann', True, []); Path({str(self.root)!r}, 'ran').mkdir()"
        self.assertEqual(self.judge(passes_only_once, "visitors.append(user)"), record.SURVIVED)

    def test_mutant_takes_effect_in_a_process_that_the_test_starts(self):
        program = "from mutated_door import enter; enter('ann', False, [])"
        run = f"subprocess.run([sys.executable, '-c', {program!r}], cwd={str(self.root)!r}, capture_output=True)"
        self.assertEqual(
            self.judge(f"assert b'PermissionError' in {run}.stderr", "raise PermissionError"), record.KILLED
        )


class RecordTests(MutationCase):
    def test_survivor_follows_its_code_to_another_line(self):
        sample = self.find("def function(a):\n    a.pop()")
        record.follow_edits(sample, self.find("def function(a):\n    a.sort()\n    a.pop()"))
        self.assertEqual([mutant.line for mutant in record.find_survivors(sample)], [3])

    def test_mutant_of_removed_code_counts_neither_way(self):
        sample = self.find("def function(a):\n    a.pop()")
        record.follow_edits(sample, [])
        self.assertEqual(record.summarize(sample), "killed 0 of 0 conditions and 0 of 0 statements")

    def test_tests_that_do_not_reach_a_survivor_leave_its_verdict(self):
        (mutant,) = self.find("def function(a):\n    a.pop()")
        record.update_verdict(mutant, record.SURVIVED)
        record.update_verdict(mutant, record.NOT_REACHED)
        self.assertEqual(mutant.verdict, record.SURVIVED)


class CommandTests(MutationCase):
    def test_survivors_are_judged_in_a_copy_of_the_sources(self):
        path = "relay/nat/ice/turn/server.py"
        source = (ROOT / path).read_text()
        mutants = [mutant for mutant in find_mutants(ROOT, path) if mutant.code == "raise _Refusal(WRONG_CREDENTIALS)"]
        verdicts = self.root / "verdicts.json"
        record.save_sample(verdicts, mutants)

        arguments = ["--survivors", f"--record={verdicts}", "test_turn.RelayingTests"]
        subprocess.run([sys.executable, "-m", "relay.test.tools.mutation", *arguments], check=True, capture_output=True)
        self.assertEqual([mutant["verdict"] for mutant in json.loads(verdicts.read_text())], [record.KILLED])
        self.assertEqual((ROOT / path).read_text(), source)
