"""Tests the problem of a data directory that has stayed in an earlier release of the application."""

import contextlib
import os
from pathlib import Path

import msgspec
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.node.process.main import Node
from relay.node.process.restart import Launch, RestartState
from relay.node.service import NodeServices


class OldReleaseTests(SynchronousTestCase):
    """The node starts in ``current``, which is a link to the release ``first``."""

    def setUp(self):
        self.folder = Path(self.mktemp()).resolve()
        self.first, self.second, self.current = (self.folder / name for name in ("first", "second", "current"))
        self.first.mkdir(parents=True)
        self.second.mkdir()
        self.current.symlink_to(self.first)
        self.launch = self.start_in(self.current)

    def start_in(self, directory, twistd=None, state=None):
        self.patch(os, "environ", {"PWD": str(directory)})
        with contextlib.chdir(directory):
            return Launch.record(twistd, state=state)

    def point_link_at(self, release):
        self.current.unlink()
        self.current.symlink_to(release)

    def problems(self, data="relay-data"):
        config = msgspec.convert({"data": str(data)}, Config)
        node = Node(config, None, launch=self.launch)
        return NodeServices(config, Clock(), [], process_problems=node._process_problems).problems()

    def test_no_problem_while_the_release_is_current(self):
        self.assertEqual(self.problems(), [])

    def test_node_reports_a_problem_and_stays_ready(self):
        self.point_link_at(self.second)
        [problem] = self.problems()
        self.assertEqual((problem.kind, problem.unready), ("application", False))
        self.assertIn(f"{self.first / 'relay-data'} is in a release that is no longer current", problem.message)
        self.assertIn("set `data` to that absolute path", problem.message)

    def test_path_is_not_public(self):
        self.point_link_at(self.second)
        [problem] = self.problems()
        self.assertNotIn(str(self.folder), str(problem.describe_publicly()))

    def test_problem_lasts_after_a_restart(self):
        self.point_link_at(self.second)
        state = RestartState("", (), (), first_directories=self.launch.first_directories)
        self.launch = self.start_in(self.current, state=state)
        self.assertEqual(len(self.problems(self.first / "relay-data")), 1)

    def test_run_directory_of_twistd(self):
        self.launch = self.start_in(self.folder, twistd={"rundir": "current"})
        self.point_link_at(self.second)
        self.assertEqual(len(self.problems()), 1)

    def test_no_problem_with_data_outside_the_releases(self):
        self.point_link_at(self.second)
        self.assertEqual(self.problems(self.folder / "data"), [])

    def test_no_problem_if_the_release_has_only_a_link_to_the_data(self):
        (self.first / "relay-data").symlink_to(self.folder / "data")
        self.point_link_at(self.second)
        self.assertEqual(self.problems(), [])

    def test_no_problem_while_the_link_is_being_replaced(self):
        self.current.unlink()
        self.assertEqual(self.problems(), [])
