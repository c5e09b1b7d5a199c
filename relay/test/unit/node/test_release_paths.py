"""Tests that a node refuses to write where a deployment would leave its data behind."""

import os
import shutil
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.errors import ConfigError
from relay.node.process.directories import Directories, refuse_paths_in_releases


class ReleaseCase(SynchronousTestCase):
    """``current`` is a link to the release ``first``."""

    def setUp(self):
        self.folder = Path(self.mktemp()).resolve()
        self.first, self.second, self.current = (self.folder / name for name in ("first", "second", "current"))
        (self.first / "app").mkdir(parents=True)
        (self.second / "app").mkdir(parents=True)
        self.current.symlink_to(self.first)
        self.shared = str(self.folder / "shared")

    def refusal(self, directory, first=None, rundir="", **settings):
        """Return why a node whose shell has entered ``directory`` is refused, or ""."""
        self.patch(os, "environ", {"PWD": str(directory)})
        present = Directories(str(directory.resolve()), str((directory / rundir).resolve()))
        first_directories = Directories(str(first), str(first)) if first else present
        try:
            refuse_paths_in_releases(msgspec.convert(settings, Config), first_directories, present, rundir)
        except ConfigError as error:
            return str(error)
        return ""


class FirstStartTests(ReleaseCase):
    def test_default_data_directory_is_refused(self):
        self.assertIn(f"data: {self.first / 'relay-data'} would stay behind", self.refusal(self.current))

    def test_absolute_path_through_the_link_is_refused(self):
        self.assertIn("data: ", self.refusal(self.current, data=str(self.current / "data")))

    def test_run_directory_of_twistd_can_be_the_link(self):
        self.assertIn("data: ", self.refusal(self.folder, rundir="current"))

    def test_stored_files_are_refused(self):
        self.assertIn("files.directory: ", self.refusal(self.current, data=self.shared, files={"directory": "files"}))

    def test_unix_socket_is_refused(self):
        refusal = self.refusal(self.current, data=self.shared, listeners=[{"address": "unix:relay.sock"}])
        self.assertIn("listeners[0].address: ", refusal)

    def test_log_may_be_in_the_release(self):
        self.assertEqual(self.refusal(self.current, data=self.shared, log={"file": "relay.log"}), "")

    def test_release_may_have_a_link_to_the_data(self):
        (self.first / "relay-data").symlink_to(self.shared)
        self.assertEqual(self.refusal(self.current), "")

    def test_absolute_path_is_enough_for_a_link_that_never_moves(self):
        self.assertEqual(self.refusal(self.current, data=str(self.first / "data")), "")

    def test_directory_that_is_not_itself_a_link_is_accepted(self):
        self.assertEqual(self.refusal(self.current / "app"), "")


class RestartTests(ReleaseCase):
    def setUp(self):
        super().setUp()
        self.current.unlink()
        self.current.symlink_to(self.second)

    def test_data_in_either_release_is_refused(self):
        for data in ("data", self.first / "data", self.second / "data", self.current / "data"):
            self.assertIn("would stay behind", self.refusal(self.current, self.first, data=str(data)))

    def test_relative_path_is_refused_after_the_first_release_was_deleted(self):
        shutil.rmtree(self.first)
        self.assertIn("would stay behind", self.refusal(self.current, self.first))

    def test_path_that_would_lead_to_another_directory_is_refused(self):
        for data in ("../data", f"{self.second}/app/../data"):
            refusal = self.refusal(self.current / "app", self.first / "app", data=data)
            self.assertIn(f"data: {self.first / 'data'} would stay behind", refusal)

    def test_data_outside_the_releases_is_accepted(self):
        for data in (self.shared, "../shared"):
            self.assertEqual(self.refusal(self.current, self.first, data=data), "")

    def test_link_to_the_data_is_accepted_after_the_first_release_was_deleted(self):
        (self.second / "relay-data").symlink_to(self.shared)
        shutil.rmtree(self.first)
        self.assertEqual(self.refusal(self.current, self.first), "")
