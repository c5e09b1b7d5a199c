"""Tests what a host concludes from its files. ``test_production_hosts`` has the decisions that need a running node."""

import ast
import contextlib
import io
import json
import shutil
import tempfile
from importlib.metadata import metadata
from pathlib import Path
from types import SimpleNamespace

from click.testing import CliRunner
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.cli.main import cli
from relay.cli.production import on_host
from relay.config.loader.load import load


class FilesCase(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.relay("new", str(self.folder / "shop"))
        self.enterContext(contextlib.chdir(self.folder / "shop"))
        self.relay("production", "--name=chat.example.org", "--host=fd00::1,fd00::2,fd00::3")
        self.previous = self.ship("previous")

    def relay(self, *arguments):
        result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)

    def ship(self, name, number=1):
        directory = shutil.copytree(".", self.folder / name, dirs_exist_ok=True)
        shutil.copy(f"production/node{number}.yaml", directory / "relay.yaml")
        return str(directory)

    def output_of(self, *arguments):
        with contextlib.redirect_stdout(io.StringIO()) as output:
            on_host.main(*arguments)
        return output.getvalue().strip()

    def compare(self, command, *options):
        """Generate the files again, and return what ``command`` says about them and the previous ones."""
        self.relay("production", *options)
        return self.output_of(command, self.previous, self.ship("next"))


class LastingChangeTests(FilesCase):
    def test_ordinary_update(self):
        Path("production/overrides.yaml").write_text("set: {log.level: debug}")
        Path("production/api-keys/backend").unlink()
        self.assertEqual(self.compare("lasting-changes", "--new-secrets"), "")

    def test_cluster_secret(self):
        Path("production/secrets/cluster.secret").unlink()
        self.assertEqual(self.compare("lasting-changes", "--new-secrets"), "the cluster's secret")

    def test_voters(self):
        self.assertEqual(self.compare("lasting-changes", "--replace", "fd00::3", "fd00::4"), "the voters")

    def test_joining_node_is_no_voter(self):
        self.assertEqual(self.compare("lasting-changes", "--join=fd00::4"), "")

    def test_another_redis(self):
        self.assertIn("the store", self.compare("lasting-changes", "--redis=redis://one/1"))
        self.ship("previous")
        self.assertEqual(self.compare("lasting-changes", "--redis=redis://two/1"), "the store")


class PythonVersionTests(SynchronousTestCase):
    def test_oldest_python_of_the_last_release_can_read_the_module(self):
        ast.parse(Path(on_host.__file__).read_text("utf-8"), feature_version=(3, 11))

    def test_minimum_is_that_of_the_distribution(self):
        self.assertEqual(metadata("relay-messaging")["Requires-Python"], ">={}.{}".format(*on_host.PYTHON_MIN))

    def test_older_python_is_refused_with_the_step(self):
        self.patch(on_host, "PYTHON_MIN", (4, 0))
        with self.assertRaisesRegex(SystemExit, "needs Python 4.0 or newer, .*Changing the version of Python"):
            on_host.main("check-python")


class MajorVersionTests(FilesCase):
    def ship_outdated(self, name):
        """Ship the project with the record of relay 1.1, which has no version."""
        directory = self.ship(name)
        file = Path(directory, "production/site.json")
        record = json.loads(file.read_text())
        del record["major_version"]
        file.write_text(json.dumps(record))
        return directory

    def check_configuration(self, directory):
        errors, _ = examine(f"{directory}/relay.yaml", {}, for_reload=True)
        return "\n".join(errors)

    def test_host_needs_the_version_of_the_files(self):
        self.patch(on_host, "version", lambda _: "1.1.0")
        with self.assertRaisesRegex(SystemExit, "but this host has 1.1.0"):
            on_host.main("check-version", self.previous)

    def test_upgrade_is_not_undone(self):
        self.ship_outdated("previous")
        self.assertEqual(self.compare("lasting-changes"), "relay's major version")

    def test_only_a_running_node_has_a_version(self):
        installed = self.ship_outdated("relay")
        for state, expected in (("unready", "1"), ("stopped", "")):
            self.patch(on_host, "node_state", lambda state=state: state)
            self.assertEqual(self.output_of("running-version", installed), expected)

    def test_outdated_scripts_may_not_restart_one_of_several_hosts(self):
        self.assertIn("--stop-all", self.check_configuration(self.ship_outdated("relay-next")))

    def test_node_that_was_upgraded_by_hand_may_reload(self):
        self.assertNotIn("--stop-all", self.check_configuration(self.ship_outdated("relay")))


class WithdrawnCredentialTests(FilesCase):
    def test_replaced_secret_and_key(self):
        Path("production/secrets/auth.jwt.own.secret").unlink()
        Path("production/api-keys/backend").unlink()
        expected = "production/secrets/auth.jwt.own.secret, api.keys[backend].hash"
        self.assertEqual(self.compare("withdrawn-credentials", "--new-secrets"), expected)

    def test_removed_entry_whose_file_stays(self):
        project = Path("relay.yaml")
        project.write_text(project.read_text().replace("- name: own", "- name: own-2"))
        self.assertEqual(self.compare("withdrawn-credentials"), "production/secrets/auth.jwt.own.secret")

    def test_added_key(self):
        self.relay("key", "api", "backend-2", "--role=publish", "--add-to=relay.yaml")
        self.assertEqual(self.compare("withdrawn-credentials"), "")


class VoterTests(FilesCase):
    def check(self, running, *options):
        self.patch(on_host, "running_voters", lambda: running)
        self.relay("production", *options)
        on_host.main("check-voters", self.ship("next"))

    def test_dropped_voter_has_to_be_removed_first(self):
        with self.assertRaisesRegex(SystemExit, "voters 1, 2, but the running cluster has 1, 2, 3.*member remove 3"):
            self.check({1, 2, 3}, "--host=fd00::1,fd00::2")

    def test_removed_voter_cannot_be_listed_again(self):
        with self.assertRaisesRegex(SystemExit, "node 3 is not a voter"):
            self.check({1, 2})

    def test_joining_node_may_or_may_not_vote_yet(self):
        for running in ({1, 2, 3}, {1, 2, 3, 4}):
            self.check(running, "--join=fd00::4")

    def test_new_node_gets_the_voters_that_the_cluster_has_now(self):
        self.relay("production", "--replace", "fd00::3", "fd00::4")
        shipped = self.ship("next", 4)
        final = load(f"{shipped}/relay.yaml", {})
        on_host.main("prepare-to-join", shipped, "1", "2", "3")
        joining = load(f"{shipped}/relay.yaml", {})
        peers = [(peer.node, peer.address, peer.voter) for peer in joining.cluster.peers]
        self.assertEqual(peers, [(number, rf"tcp:fd00\:\:{number}:7400", number < 4) for number in (1, 2, 3, 4)])
        self.assertEqual((joining.cluster.secret, joining.auth), (final.cluster.secret, final.auth))
        self.assertEqual(self.output_of("has-joined", shipped, "4"), "no")
        self.assertEqual(self.output_of("has-joined", self.ship("next", 4), "4"), "yes")


class WaitTests(SynchronousTestCase):
    """The node cannot reach its Redis for two minutes."""

    def setUp(self):
        self.clock = Clock()
        self.patch(on_host, "time", SimpleNamespace(monotonic=self.clock.seconds, sleep=self.clock.advance))
        self.patch(on_host, "request", lambda path: (503, "no Redis") if self.clock.seconds() < 120 else (200, ""))

    def test_update_in_turn_gives_up(self):
        with self.assertRaisesRegex(SystemExit, "not ready: no Redis"):
            on_host.main("wait")


class HidingFileTests(SynchronousTestCase):
    def hiding_files(self, installed, shipped):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        for directory, names in (("installed", installed), ("shipped", shipped)):
            for name in names.split():
                (folder / directory / name).parent.mkdir(parents=True, exist_ok=True)
                (folder / directory / name).touch()
        files = on_host.find_hiding_files(folder / "installed", folder / "shipped")
        return [file.relative_to(folder / "installed").as_posix() for file in files]

    def test_package_hides_a_module(self):
        self.assertEqual(self.hiding_files("app/chat/__init__.py", "app/chat.py"), ["app/chat/__init__.py"])

    def test_extension_hides_a_module(self):
        self.assertEqual(self.hiding_files("chat.abi3.so chatter.so", "chat.py"), ["chat.abi3.so"])

    def test_module_hides_a_directory_that_is_no_package(self):
        self.assertEqual(self.hiding_files("chat.py", "chat/plugin.py"), ["chat.py"])

    def test_harmless_leftovers(self):
        self.assertEqual(self.hiding_files("chat.py old.py", "chat/__init__.py"), [])
        self.assertEqual(self.hiding_files("chat/page.html", "chat.py"), [])
        self.assertEqual(self.hiding_files("chat/__init__.py", "chat/__init__.py chat.py"), [])
