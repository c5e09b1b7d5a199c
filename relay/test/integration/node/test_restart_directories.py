"""A restart finds the new release, and keeps the directories in which the node and the application write."""

import contextlib
import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

from relay.test.support.fixtures.restarted_application import ApplicationCase, call, install
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import inherited
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port


class DirectoryTests(ApplicationCase):
    def test_restart_follows_a_moved_link_and_keeps_the_shared_directory(self):
        node = self.create(data="shared/data", log={"file": "relay.log"})
        node.config["listeners"].append({"name": "unix", "address": "unix:shared/socket"})
        shared = node.folder / "shared"
        shared.mkdir()
        first, second, current = (node.folder / name for name in ("first", "second", "current"))
        for release in (first, second):
            release.mkdir()
            (release / "shared").symlink_to(shared)
            install(release, release.name)
            (release / "relay.yaml").write_text(json.dumps(node.config | {"node_name": release.name}))
        current.symlink_to(first)
        node.environment["PYTHONPATH"] = ""
        node.inside = lambda _: ["sh", "-c", f'cd current && exec "{sys.executable}" -m relay run']
        node.start()
        node_id = call(node.tcp, "$admin.node.show", {})["node"]
        socket_inode = (shared / "socket").stat().st_ino

        for _ in range(2):
            current.unlink()
            current.symlink_to(second)
            result = self.restart("--wait=120")
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(call(f"unix:{shared}/socket", "home.version"), "second")
        self.assertEqual(call(node.tcp, "$admin.node.show", {})["node"], node_id)
        self.assertEqual(call(node.tcp, "$admin.cluster.status", {})["views"][0]["health"]["name"], "second")
        self.assertEqual((shared / "socket").stat().st_ino, socket_inode)
        self.assertIn("is running", (second / "relay.log").read_text())

    def test_node_whose_data_would_be_lost_keeps_running(self):
        node = self.create()
        first, second, current = (node.folder / name for name in ("first", "second", "current"))
        node.config["data"] = str(first / "data")
        first.mkdir()
        second.mkdir()
        current.symlink_to(first)
        node.inside = lambda command: ["sh", "-c", 'cd current && exec "$@"', "sh", *command]
        node.start()

        current.unlink()
        current.symlink_to(second)
        refusal = self.restart().stderr
        self.assertIn(f"data: {first}/data would stay behind in an old release", refusal)
        self.assertIn("the node keeps running", refusal)

    def test_node_does_not_start_with_its_data_in_a_linked_release(self):
        node = self.create(data="data")
        node.write_config()
        first, current = node.folder / "first", node.folder / "current"
        first.mkdir()
        current.symlink_to(first)
        command = [sys.executable, "-m", "relay", "run", f"--config={node.file}"]
        environment = inherited() | {"PWD": str(current)}

        result = subprocess.run(command, cwd=current, env=environment, capture_output=True, text=True, timeout=120)

        self.assertIn(f"data: {first}/data would stay behind if the link {current} moved", result.stderr)
        self.assertEqual((result.returncode, list(first.iterdir())), (1, []))

    def test_working_directory_moves_only_the_application(self):
        handlers = {"plugins": ["home:Plugin"], "working_directory": "app"}
        node = self.create(data="data", log={"file": "relay.log"}, handlers=handlers, workers=2)
        issuer = {"algorithms": ["HS256"], "secret": {"file": "key"}}
        node.config["auth"] = {"allow_anonymous": True, "anonymous": {"permissions": ALL_PERMISSIONS}, "jwt": [issuer]}
        (node.folder / "key").write_text("a secret that is long enough for HS256")
        (node.folder / "app").mkdir()
        (node.folder / "app" / "users.txt").write_text("ann")
        with (node.folder / "home.py").open("a") as source:
            source.write("open('users.txt').close()\n")
        node.start()

        self.assertEqual(call(node.tcp, "$admin.node.reload", {})["restart"], [])
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(call(node.tcp, "home.read", "users.txt"), "ann")
        self.assertEqual(os.listdir(node.folder / "app"), ["users.txt"])

    def test_restart_needs_no_access_to_the_first_directory(self):
        require("root")
        node = self.create()
        node.folder.chmod(0o755)
        private, run = node.folder / "private", node.folder / "run"
        private.mkdir(0o700)
        run.mkdir()
        shutil.chown(run, pwd.getpwnam("nobody").pw_uid)
        node.write_config()
        twistd = [sys.executable, str(Path(sys.executable).with_name("twistd")), "--uid=nobody"]
        twistd += [f"--pidfile={run}/pid", f"--logfile={run}/log", "relay", f"--config={node.file}"]
        subprocess.run(twistd, cwd=private, env=inherited(), check=True)
        pid = int((run / "pid").read_text())
        self.addCleanup(kill, pid)

        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr + (run / "log").read_text())
        os.kill(pid, signal.SIGTERM)
        wait_until(lambda: not (run / "pid").exists(), (run / "log").read_text)


class MovedLinkTests(ApplicationCase):
    """The node starts in ``current``, which then moves from the release ``first`` to ``second``."""

    def start_and_move_link(self, script='cd current && exec "$0" -m relay run', **settings):
        node = self.create(**settings)
        node.config["data"] = str(node.folder / "data")
        self.site = f"127.0.0.1:{free_port()}"
        node.config["listeners"].append({"address": self.site, "protocols": ["http"], "http": {"files": "site"}})
        self.first, self.second, current = (node.folder / name for name in ("first", "second", "current"))
        for release in (self.first, self.second):
            (release / "site").mkdir(parents=True)
            (release / "site" / "page.txt").write_text(release.name)
            (release / "state").write_text(release.name)
            (release / "relay.yaml").write_text(json.dumps(node.config))
            install(release, release.name)
        current.symlink_to(self.first)
        node.environment["PYTHONPATH"] = ""
        node.inside = lambda _: ["sh", "-c", script, sys.executable]
        node.start()
        current.unlink()
        current.symlink_to(self.second)

    def assert_new_code_works_in(self, release):
        result = self.restart("--wait=120")
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(call(self.node.tcp, "home.version"), "second")
        self.assertEqual(call(self.node.tcp, "home.read", "state"), release)

    def test_application_keeps_its_files(self):
        self.start_and_move_link(workers=2)
        (self.second / "state").unlink()
        with (self.second / "home.py").open("a") as source:
            source.write("open('state').close()\n")  # The check and each worker must find it too.
        (self.first / "home.py").write_text("raise ImportError('a worker has imported the old release')")
        for _ in range(2):
            self.assert_new_code_works_in("first")

    def test_relay_reads_the_files_of_the_new_release(self):
        self.start_and_move_link()
        self.assert_new_code_works_in("first")
        self.assertEqual(call(self.node.tcp, "$admin.node.reload", {})["restart"], [])
        with urllib.request.urlopen(f"http://{self.site}/page.txt", timeout=60) as response:
            self.assertEqual(response.read(), b"second")

    def test_working_directory_can_follow_the_link(self):
        self.start_and_move_link(handlers={"plugins": ["home:Plugin"], "working_directory": "."})
        self.assert_new_code_works_in("second")

    def test_run_directory_of_twistd_follows_the_link(self):
        twistd = Path(sys.executable).with_name("twistd")
        self.start_and_move_link(f'rm home.py && exec "$0" "{twistd}" -n --rundir=current relay -c current/relay.yaml')
        self.assert_new_code_works_in("second")

    def test_application_moves_once_the_first_release_is_deleted(self):
        self.start_and_move_link()
        self.assert_new_code_works_in("first")
        shutil.rmtree(self.first)
        self.assert_new_code_works_in("second")


def kill(pid):
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
