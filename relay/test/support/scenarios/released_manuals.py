"""Tests of the programs and configurations that users have copied from the manuals of released versions.

``data/manualN`` has the samples of the Nth release, and the file that its ``relay init`` wrote. Only ports and paths
are replaced when they run. Each test also passes with its own release, so never edit a sample or an expectation to make
a test pass, and never take one from today's manual.

Each release has a mixin here. ``test_released_manuals`` runs the last one, and ``test_older_manuals`` the others.
"""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.doc_samples import with_ports
from relay.test.support.fixtures.redis_acls import (
    ACL_0_2,
    ACL_0_3,
    ACL_0_4,
    ACL_0_5,
    ACL_0_6,
    ACL_0_7,
    ACL_0_8,
    ACL_1_0,
    ACL_1_0_RC1,
    LOGIN,
)
from relay.test.support.go_module import module_path
from relay.test.support.paths import DATA, ROOT
from relay.test.support.requirements import require
from relay.test.support.servers import browsers
from relay.test.support.servers.node_process import NodeProcess, inherited, twistd_command
from relay.test.support.servers.redis_process import RedisProcess

TIMEOUT_S = 300


class ReleaseCase(SynchronousTestCase):
    release = 0

    def setUp(self):
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.environment = inherited() | {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONUNBUFFERED": "1",
            "RELAY_URL": self.node.tcp,
            "GOWORK": "off",
        }

    def sample(self, name):
        (path,) = (DATA / f"manual{self.release}").glob(f"{name}*")
        code = path.read_text("utf-8").replace(".venv/bin/", "").replace("/path/to/relay", str(ROOT))
        return with_ports(code, self.node)

    def save_sample(self, name):
        path = self.node.folder / name
        path.write_text(self.sample(name), "utf-8")
        return path

    def start_without_configuration(self):
        ports = [f"--port=web={self.node.web}", f"--port=stream={self.node.stream}"]
        self.node.inside = lambda command: [*(word for word in command if not word.startswith("--config=")), *ports]
        self.node.start()

    def start_with_init_file(self):
        path = self.save_sample("relay.yaml")
        self.node.inside = lambda command: twistd_command(path)
        self.node.start()

    def command_for(self, name):
        interpreter = [sys.executable] if name.endswith(".py") else ["sh", "-e"]
        return [*interpreter, str(self.save_sample(name))]

    def run_command(self, *command):
        return subprocess.run(
            command,
            cwd=self.node.folder,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )

    def output_of(self, *command):
        result = self.run_command(*command)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def run_sample(self, name):
        return self.output_of(*self.command_for(name))

    def start_sample(self, name):
        """Start a sample that never ends, and return the file that collects its output."""
        path = self.node.folder / f"{name}.output"
        with path.open("wb") as output:
            process = subprocess.Popen(
                self.command_for(name),
                cwd=self.node.folder,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                start_new_session=True,
            )
        self.addCleanup(process.wait)
        self.addCleanup(os.killpg, process.pid, signal.SIGKILL)
        return path

    def assert_browser_logs(self, name, expected, ignore=()):
        """Run a sample in a page, and compare its log, without the lines that begin with a word in ``ignore``."""
        tab = browsers.Tab()
        self.addCleanup(tab.close)
        tab.driver.execute_cdp_cmd("Page.setBypassCSP", {"enabled": True})
        tab.driver.get(self.node.page)
        tab.driver.execute_script(browsers.IMPORT_MODULE, self.sample(name))

        def outcome():
            failure, lines = tab.driver.execute_script("return [window.failure, window.lines]")
            return [failure, [line for line in lines if not line.startswith(ignore)]]

        self.node.wait_until(lambda: outcome()[0] or len(outcome()[1]) >= len(expected))
        self.assertEqual(outcome(), [None, expected])


class FirstReadmeTests:
    """The samples in the READMEs of 0.1 and 0.2."""

    def start_services(self):
        """Start the shell's subscriber and procedure, and wait until the shell's publication has arrived."""
        self.start_without_configuration()
        events = self.start_sample("serve.sh")
        command = self.command_for("readme.sh")
        self.node.wait_until(lambda: self.run_command(*command).returncode == 0 and "room.1" in events.read_text())
        return events

    def test_shell(self):
        events = self.start_services()
        self.assertRegex(events.read_text(), r"(?m)^room\.1  <.+>  hello$")
        self.assertIn("HELLO", self.run_sample("readme.sh"))

    def test_python(self):
        self.start_without_configuration()
        output = self.start_sample("readme.py")
        self.node.wait_until(lambda: output.read_text().endswith("\n"))
        self.assertEqual(output.read_text(), "6\n")

    def test_javascript(self):
        self.start_services()
        self.assert_browser_logs("readme.js", ['room.1 {"text":"hello from the browser"} js', "HELLO"])


class OperatorTests:
    """The file from ``relay init`` and the Redis ACL, which 0.2 introduced."""

    acl = ""

    def test_init_file_admits_a_token(self):
        self.start_with_init_file()
        self.run_sample("tokens.sh")

    def test_init_file_refuses_a_client_without_a_token(self):
        self.start_with_init_file()
        result = self.run_command("relay", "pub", "room.1", "hello")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("token", result.stderr)

    def start_on_redis(self, **settings):
        redis = RedisProcess("--user", *self.acl.split())
        self.addCleanup(redis.close)
        redis.start()
        self.node.config |= {"redis": {"address": redis.address, **LOGIN}, **settings}
        self.node.start()
        return redis

    def test_acl_suffices_for_a_history(self):
        redis = self.start_on_redis(channels=[{"pattern": "lobby", "history": {"kind": "redis"}}])
        self.output_of("relay", "pub", "lobby", "hello")
        self.assertIn("hello", self.output_of("relay", "history", "lobby"))
        self.assertTrue(redis.call("KEYS", "*lobby*"))


class GuideTests:
    """The samples in the guides, which 0.3 introduced."""

    def test_python(self):
        self.start_without_configuration()
        self.assertEqual(self.run_sample("readme.py"), "room.1 {'text': 'hello'}\n6\n")

    def test_python_queue(self):
        self.start_without_configuration()
        self.assertEqual(self.run_sample("queues.py"), "mail to ann\n")

    def test_python_game(self):
        self.save_sample("race.py")
        self.node.config["rooms"] = {"classes": ["race:Race"]}
        self.node.start()
        self.assertEqual(self.run_sample("games.py").splitlines()[-1], "race over: closed")

    def test_javascript(self):
        self.start_without_configuration()
        self.assert_browser_logs("quickstart.js", ["room.1 hello"])

    def test_javascript_queue(self):
        self.start_without_configuration()
        self.assert_browser_logs("queues.js", ["mail to ann"])

    def test_shell(self):
        require("curl")
        self.start_without_configuration()
        self.assertIn('<server>  {"text": "hi"}', self.run_sample("quickstart.sh"))

    def test_shell_queue(self):
        require("curl")
        self.start_without_configuration()
        self.assertIn('1  welcome  <server>  {"to": "ann"}', self.run_sample("queues.sh"))

    def test_go(self):
        go = Path(require("go-1.23"))
        self.environment["PATH"] += f"{os.pathsep}{go.parent}"
        self.start_without_configuration()
        self.save_sample("main.go")
        self.output_of(go, "mod", "init", "hello")
        # The client's own tests import it by its current path, which "go mod tidy" would otherwise download.
        published = shutil.copytree(ROOT / "clients/go", self.node.folder / "published")
        self.output_of(go, "mod", "edit", f"-replace={module_path(ROOT)}={published}")
        self.assertEqual(self.run_sample("go-client.sh"), "ann in room.1: hello\n")


class Manual1Tests(FirstReadmeTests):
    release = 1


class Manual2Tests(FirstReadmeTests, OperatorTests):
    release = 2
    acl = ACL_0_2

    def start_services(self):
        require("curl")
        return super().start_services()


class Manual3Tests(GuideTests, OperatorTests):
    release = 3
    acl = ACL_0_3


class Manual4Tests(GuideTests, OperatorTests):
    release = 4
    acl = ACL_0_4

    def test_acl_suffices_for_the_redis_store(self):
        redis = self.start_on_redis(store={"kind": "redis"})
        self.assertEqual(self.run_sample("queues.py"), "mail to ann\n")
        self.assertTrue(redis.call("KEYS", "*queues*"))


class Manual5Tests(Manual4Tests):
    release = 5
    acl = ACL_0_5

    def test_python(self):
        self.start_without_configuration()
        self.assertEqual(self.run_sample("readme.py"), "room.1 {'text': 'hello'}\n")

    def test_plugin(self):
        self.save_sample("shop.py")
        self.node.config["handlers"] = {"plugins": ["shop:Shop"]}
        self.node.start()
        self.assertIn("order 17 is on its way to ann", self.run_sample("plugins.sh"))

    def test_init_file_of_a_cluster_is_valid(self):
        self.output_of("relay", "config", "check", self.save_sample("cluster.yaml"))


class Manual6Tests(Manual5Tests):
    release = 6
    acl = ACL_0_6

    def test_python_keys(self):
        self.start_without_configuration()
        self.assertEqual(self.run_sample("keys.py"), "80\nno other process is in this block\n")

    def test_plugin_of_the_readme(self):
        self.save_sample("greeter.py")
        self.node.config["handlers"] = {"plugins": ["greeter:Greeter"]}
        self.node.start()
        self.assertIn("Hello, Ann!", self.output_of("relay", "call", "lobby.greet", "Ann"))

    def test_singleton_task(self):
        self.save_sample("reports.py")
        self.node.config["handlers"] = {"plugins": ["reports:Reports"]}
        self.node.config["channels"] = [{"pattern": "reports", "history": {}}]
        self.node.start()
        self.node.wait_until(lambda: "all is well" in self.output_of("relay", "history", "reports"))

    def test_component(self):
        self.save_sample("backend.py")
        self.node.config["components"] = [{"classname": "backend:Backend", "extra": {"greeting": "Hello"}}]
        self.node.start()
        command = ["relay", "call", "com.example.greet", '"Ann"', "--codec", "json"]
        self.node.wait_until(lambda: "Hello, Ann" in self.run_command(*command).stdout)


class Manual7Tests(Manual6Tests):
    release = 7
    acl = ACL_0_7

    def test_javascript_tracked_job(self):
        self.start_without_configuration()
        self.assert_browser_logs("long-jobs.js", ["done /exports/17.csv"], ignore=("waiting", "running"))


class Manual8Tests(Manual7Tests):
    release = 8
    acl = ACL_0_8
    secret_file = "jwt-eae96851"

    def test_generated_project_passes_its_tests(self):
        self.save_sample("chat.py")
        self.save_sample("test_chat.py")
        self.save_sample("project.yaml").rename(self.node.folder / "relay.yaml")
        (self.node.folder / "public").mkdir()
        (self.node.folder / "relay-secrets").mkdir()
        (self.node.folder / "relay-secrets" / self.secret_file).write_text(
            "the secret of the generated project's tokens"
        )
        self.output_of(sys.executable, "-m", "unittest", "test_chat")


class Manual9Tests(Manual8Tests):
    """Version 1.0.0rc1."""

    release = 9
    acl = ACL_1_0_RC1
    secret_file = "jwt-ec60b6b3"


class Manual10Tests(Manual9Tests):
    """Version 1.0.0."""

    release = 10
    acl = ACL_1_0
    secret_file = "jwt-427bd650"

    def test_moderation_plugin_refuses_a_subscription(self):
        self.save_sample("moderation.py")
        self.node.config["handlers"] = {"plugins": ["moderation:ChatModeration"]}
        self.node.start()
        result = self.run_command("relay", "subscribe", "room.staff")
        self.assertIn("that room is for moderators", result.stderr)
