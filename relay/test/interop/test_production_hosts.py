"""Takes the project of ``relay new`` through ``relay production`` to hosts in network namespaces.

The generated configurations run unchanged, on their own ports. The test and its browsers are on a further machine.
"""

import contextlib
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.cli.main import cli
from relay.test.support.deployment import status_of
from relay.test.support.faults.network import Network
from relay.test.support.polling import wait_until
from relay.test.support.releases import RELEASES, previous_python
from relay.test.support.requirements import require
from relay.test.support.servers.browsers import Tab
from relay.test.support.servers.front_proxy import start_nginx
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.test.support.shipped.hosts import Host

NAME = "chat.example.org"
VISITOR = 9
"""The number of the machine on which the test runs."""
RECORD_MESSAGES = """
window.shown = [];
new MutationObserver((changes) => {
  for (const { addedNodes } of changes) addedNodes.forEach((item) => shown.push(item.lastChild.textContent));
}).observe(document.querySelector("#messages"), { childList: true });
"""
KEEP_CHATTING = """
const form = document.forms.say;
window.acknowledged = [];
window.chatting = (async () => {
  for (let number = 0; !window.isDone; number++) {
    const text = form.text.value = `${arguments[0]} ${number}`;
    await form.onsubmit(new Event("submit"));
    const unsent = [...document.querySelectorAll("#unsent q")].map((quote) => quote.textContent);
    if (!unsent.includes(text)) acknowledged.push(text);
    await new Promise((resolve) => setTimeout(resolve, 250));
  }
})();
"""


class HostCase(SynchronousTestCase):
    python = sys.executable
    """The interpreter of the hosts' first installation."""
    update_options = ()

    def setUp(self):
        require("namespaces", "nginx", "curl")
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="relay-hosts-")))
        certificate, key = make_certificate(str(self.folder), NAME)
        self.certificate = Path(certificate).rename(self.folder / "fullchain.pem")
        Path(key).rename(self.folder / "privkey.pem")

        self.network = self.enterContext(contextlib.closing(Network()))
        self.network.add(VISITOR)
        self.enterContext(self.network.entered(VISITOR))

        self.relay("new", str(self.folder / "shop"))
        self.enterContext(contextlib.chdir(self.folder / "shop"))
        self.edit_project("chat, history: {}", "chat, history: {kind: durable}")

    def relay(self, *arguments):
        result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)
        return result.stdout.strip()

    def edit_project(self, old, new):
        file = Path("relay.yaml")
        self.assertIn(old, file.read_text())
        file.write_text(file.read_text().replace(old, new))

    def break_plugin(self):
        with Path("chat.py").open("a") as plugin:
            plugin.write("\n    def start(self, node):\n        open('depots.csv').close()\n")

    def go_live(self, count, *options):
        self.hosts = [
            self.enterContext(contextlib.closing(Host(self.network, n, self.python))) for n in range(1, count + 1)
        ]
        addresses = [f"--host={host.address}" for host in self.hosts] if count > 1 else []
        self.relay("production", f"--name={NAME}", f"--certificates={self.folder}", *addresses, *options)
        self.install()
        with self.network.entered(1):
            start_nginx(self, Path("production/nginx.conf").read_text(), {}, 443)

    def go_live_on_redis(self):
        redis = self.enterContext(contextlib.closing(ServerProcess("redis")))
        command = [require("redis-server"), "--requirepass", "swordfish", "--appendonly", "yes"]
        redis.launch(command, lambda: is_listening(6379))
        self.go_live(2, f"--redis=redis://:swordfish@{self.network.address(VISITOR)}/1")

    def install(self):
        """Install each host in turn. The output includes that of ``relay config check``, which must have no warning."""
        for host in self.hosts:
            ready = f"node {host.number} is ready"
            expected = ["/etc/relay-next/relay.yaml: valid", f"waiting until {ready}", ready]
            self.assertEqual(host.install(), (0, expected))

    def assert_update_fails(self, *texts):
        status, lines = self.hosts[0].install(*self.update_options)
        self.assertEqual(status, 1, lines)
        for text in texts:
            self.assertIn(text, "\n".join(lines))

    def installed_files(self):
        directory = self.hosts[0].folder / "etc/relay"
        files = [file for file in directory.rglob("*") if file.is_file() and "__pycache__" not in file.parts]
        return {str(file.relative_to(directory)): file.read_bytes() for file in files}

    def token(self, user, file="production/node1.yaml"):
        return self.relay("token", "create", user, f"--config={file}")

    def request(self, path, credential="", *options):
        """Send a request through nginx, and return the status and the body."""
        command = ["curl", "-sS", "--noproxy", "*", "--max-time", "60", "--path-as-is", "--write-out", "%{http_code}"]
        command += ["--cacert", self.certificate, "--resolve", f"{NAME}:443:{self.hosts[0].address}", *options]
        if credential:
            command += ["--header", f"Authorization: Bearer {credential}"]
        output = subprocess.check_output([*command, f"https://{NAME}{path}"], text=True)
        return int(output[-3:]), output[:-3]

    def check_privacy(self):
        secret = "/production/secrets/auth.jwt.own.secret"
        for path in ("/console", "/metrics", "/_relay_ready", "/relay.yaml", "/chat.py", secret, f"/..{secret}"):
            status, _ = self.request(path)
            self.assertIn(status, (400, 404), path)
        for credential in ("", self.token("ann", "relay.yaml")):
            status, _ = self.request("/events?channel=chat&format=poll", credential)
            self.assertEqual(status, 401)

        for host in self.hosts:
            for port in (9080, 8000):
                self.assertRaises(ConnectionRefusedError, socket.create_connection, (host.address, port))
            with self.network.entered(host.number):
                self.assertEqual(status_of(9080, "/console"), 200)
            for name in ("relay-secrets", "production/api-keys"):
                self.assertFalse((host.folder / "etc/relay" / name).exists(), name)

    def publish(self, text):
        key = Path("production/api-keys/backend").read_text()
        status, body = self.request("/api/v1/publish/chat", key, "--data", text)
        self.assertEqual(status, 200, body)

    def assert_last_message(self, text):
        _, body = self.request("/events?channel=chat&format=poll&last=1", self.token("ann"))
        self.assertIn(text, body)

    def open_chat(self, user):
        rule = f"--host-resolver-rules=MAP {NAME} {self.hosts[0].address}"
        tab = self.enterContext(contextlib.closing(Tab(rule, "--no-proxy-server", "--ignore-certificate-errors")))
        tab.driver.get(f"https://{NAME}/#token={self.token(user)}")
        wait_until(tab.one("#say").is_displayed, lambda: tab.texts("[role=status]"), interval_s=0.2)
        tab.driver.execute_script(RECORD_MESSAGES)
        return tab

    def wait_for(self, tab, expression):
        script = f"return {expression}"
        wait_until(lambda: tab.driver.execute_script(script), expression, interval_s=0.2)

    def wait_for_more_messages(self, *tabs):
        for tab in tabs:
            count = tab.driver.execute_script("return acknowledged.length")
            self.wait_for(tab, f"acknowledged.length > {count + 2}")

    def check_nothing_is_lost(self, ann, bob):
        """Stop the chat. Both pages must have shown every acknowledged message once, in the history's order."""
        stop = "window.isDone = true; return chatting.then(() => acknowledged)"
        acknowledged = ann.driver.execute_script(stop) + bob.driver.execute_script(stop)
        self.publish('{"author": "shop", "text": "closed"}')
        for tab in (ann, bob):
            self.wait_for(tab, "shown.includes('closed')")

        shown = ann.driver.execute_script("return shown")
        self.assertEqual(bob.driver.execute_script("return shown"), shown)
        self.assertEqual([text for text in acknowledged if shown.count(text) != 1], [])
        ann.driver.refresh()
        wait_until(lambda: ann.texts("#messages p") == shown[-20:], "the history", interval_s=0.2)


class HostTests(HostCase):
    def test_three_nodes_lose_nothing_in_a_kill_and_a_rolling_restart(self):
        self.go_live(3)
        self.check_privacy()
        ann = self.open_chat("ann")
        bob = self.open_chat("bob")
        ann.driver.execute_script(KEEP_CHATTING, "ann")
        bob.driver.execute_script(KEEP_CHATTING, "bob")
        self.wait_for_more_messages(ann, bob)

        host_of_bob = next(host for host in self.hosts if "'bob'" in host.log)
        host_of_bob.kill()
        self.wait_for_more_messages(ann, bob)
        host_of_bob.restart()
        with self.network.entered(host_of_bob.number):
            host_of_bob.wait_until(lambda: status_of(9080, "/readyz") == 200, interval_s=0.2)

        self.edit_project("subscribe: [chat,", "subscribe: [news, chat,")
        self.relay("production")
        self.install()
        self.wait_for_more_messages(ann, bob)
        self.check_nothing_is_lost(ann, bob)
        status, _ = self.request("/events?channel=news&format=poll&wait_s=0.1", self.token("ann"))
        self.assertEqual(status, 200)

    def test_host_of_a_cluster_stops_at_changes_that_would_split_it(self):
        self.go_live(3)
        first, second, third = (f"--host={host.address}" for host in self.hosts)
        pid = self.hosts[0].pid
        self.relay("production", first, second)
        self.assert_update_fails("relay raft member remove 3")
        self.assertEqual(self.hosts[0].pid, pid)

        Path("production/secrets/cluster.secret").unlink()
        self.relay("production", first, second, third, "--new-secrets")
        self.assert_update_fails("changes the cluster's secret, so it was not undone")
        secret = "production/secrets/cluster.secret"
        self.assertEqual(self.installed_files()[secret], Path(secret).read_bytes())
        self.publish("the others carry the site")

    def test_script_of_the_user_replaces_the_clusters_secret(self):
        self.go_live(3)
        Path("production/secrets/cluster.secret").unlink()
        self.relay("production", "--new-secrets")
        for host in self.hosts:
            status, lines = host.install("--together")
            self.assertEqual(status, 0, lines)
        self.publish("the cluster has formed again")

    def test_host_goes_back_if_its_node_does_not_start(self):
        self.go_live(1)
        self.publish("hello")
        before = self.installed_files()
        key = Path("production/api-keys/backend")
        old_key = key.rename(self.folder / "old-key")
        Path("extra.txt").touch()
        self.break_plugin()
        self.relay("production", "--new-secrets")

        self.assert_update_fails("runs its previous files again", "valid again: api.keys[backend].hash")
        self.assertEqual(self.installed_files(), before)
        self.assert_last_message("hello")
        old_key.replace(key)
        self.publish("the old key works")

    def test_deleted_package_may_not_hide_a_new_module(self):
        Path("chat").mkdir()
        Path("chat.py").rename("chat/__init__.py")
        self.go_live(1)
        Path("chat/__init__.py").rename("chat.py")
        self.assert_update_fails("/etc/relay/chat/__init__.py")
        self.assertNotIn("chat.py", self.installed_files())

    def test_one_node_keeps_running_if_an_update_is_broken(self):
        self.go_live(1)
        self.check_privacy()
        self.publish("hello")

        self.edit_project("chat:ChatPlugin", "chat:Misspelt")
        self.relay("production")
        status, lines = self.hosts[0].install()
        self.assertEqual(status, 2, lines)
        self.assert_last_message("hello")

        self.edit_project("chat:Misspelt", "chat:ChatPlugin")
        Path("chat.py").write_text("import missing_library\n")
        self.relay("production")
        status, lines = self.hosts[0].install()
        self.assertEqual(status, 2, lines)
        self.hosts[0].restart()
        with self.network.entered(1):
            self.hosts[0].wait_until(lambda: status_of(9080, "/readyz") == 200, interval_s=0.2)
        self.assert_last_message("hello")

    def test_two_nodes_share_a_history_in_redis(self):
        self.go_live_on_redis()
        self.check_privacy()

        self.publish("hello")
        self.hosts[0].kill()
        self.assert_last_message("hello")


class LastReleaseTests(HostCase):
    """The last release has written the project and its scripts, and runs on the hosts until today's is installed."""

    update_options = ("--in-turn",)

    def setUp(self):
        require("history")
        self.python = previous_python(RELEASES[-1])
        super().setUp()

    def relay(self, *arguments):
        command = [Path(self.python).with_name("relay"), *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.strip()

    def test_its_script_upgrades_a_single_host(self):
        self.go_live(1)
        self.publish("hello")
        self.hosts[0].python = sys.executable

        status, lines = self.hosts[0].install("--in-turn")

        self.assertEqual(status, 0, lines)
        self.assert_last_message("hello")

    def test_its_script_goes_back_to_files_that_open_the_converted_data(self):
        self.go_live(1)
        self.publish("hello")
        self.hosts[0].python = sys.executable
        self.break_plugin()

        self.assert_update_fails("runs its previous files again")

        self.assert_last_message("hello")

    def test_new_script_does_not_go_back_to_its_files(self):
        self.go_live(1)
        self.python = self.hosts[0].python = sys.executable
        self.break_plugin()
        self.relay("production")

        self.assert_update_fails("changes relay's major version, so it was not undone")

    def test_its_script_leaves_a_cluster_running_and_gives_the_steps(self):
        self.go_live(2)
        host = self.hosts[0]
        pid = host.pid
        host.python = sys.executable

        status, lines = host.install("--in-turn")

        self.assertEqual((status, host.pid, host.running), (2, pid, True), lines)
        for step in ("relay production", "deploy.sh --stop-all"):
            self.assertIn(step, "\n".join(lines))

    def test_script_of_the_user_cannot_upgrade_one_host_of_a_cluster(self):
        self.go_live(3)
        host = self.hosts[2]
        self.python = host.python = sys.executable
        self.relay("production")

        status, lines = host.install()

        self.assertEqual((status, host.running), (1, False), lines)
        self.assertIn("stop every node of the older release", host.log)
        self.publish("the others carry the site")

    def test_nodes_on_redis_start_together_once_all_have_stopped(self):
        self.go_live_on_redis()
        self.publish("hello")
        self.python = sys.executable
        self.relay("production")
        for host in self.hosts:
            host.python = sys.executable
            host.end()

        for host in self.hosts:
            status, lines = host.install("--together")
            self.assertEqual(status, 0, lines)

        self.publish("again")
        self.assertIn("hello", self.request("/events?channel=chat&format=poll&last=2", self.token("ann"))[1])

    def test_new_files_are_refused_until_the_host_has_the_new_version(self):
        self.go_live(1)
        before = self.installed_files()
        self.python = sys.executable
        self.relay("production")

        self.assert_update_fails("install the same version on each host")

        self.hosts[0].python = sys.executable
        status, lines = self.hosts[0].install("--check")
        self.assertEqual(status, 0, lines)
        self.assertEqual(self.installed_files(), before)
