"""Tests for starting and stopping ``twistd relay``: ports in use, daemon mode, pid files and switching user."""

from __future__ import annotations

import contextlib
import itertools
import json
import os
import pwd
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.main import cli
from relay.config import Config, Listener, Timing, WebSocket
from relay.config.api import Api, ApiKey
from relay.config.auth import Auth, Jwt
from relay.core.sessions.admission import GOODBYES_S_MAX
from relay.node.process.banner import banner
from relay.test.support.fixtures.tls import Authority
from relay.test.support.paths import ROOT
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.node_process import NodeProcess
from relay.testing._process import responds_ok
from relay.util.ports import free_port

DOCKER_STOP_S = 10.0
WAIT_S = 30.0


class StartCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="relay-start-"))
        self.addCleanup(shutil.rmtree, self.folder, True)
        self.web = free_port()
        self.stream = free_port()

    def configure(self, **settings: Any) -> str:
        """Write a configuration file, and return its name."""
        listeners = [
            {"name": "web", "address": f"tcp:{self.web}:interface=127.0.0.1", "protocols": ["http", "websocket"]},
            {"name": "stream", "address": f"tcp:{self.stream}:interface=127.0.0.1"},
        ]
        timing = {"drain_s": 0, "unready_s": 0}
        config = {"data": str(self.folder / "data"), "listeners": listeners, "timing": timing, **settings}
        (self.folder / "relay.json").write_text(json.dumps(config))
        return "relay.json"

    def twistd(self, *words: str) -> subprocess.Popen[str]:
        """Start twistd, with its standard error merged into its standard output."""
        script = shutil.which("twistd", path=os.path.dirname(sys.executable)) or "twistd"
        process = subprocess.Popen(
            [sys.executable, script, *words],
            cwd=self.folder,
            text=True,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        )
        self.addCleanup(process.communicate)
        self.addCleanup(process.kill)
        return process

    def startup_error(self, *words: str) -> str:
        """Check that twistd fails with a single line of output, and return that line."""
        process = self.twistd(*words)
        output, _ = process.communicate(timeout=WAIT_S)
        self.assertEqual((process.returncode, output.count("\n")), (1, 1), output)
        self.assertFalse((self.folder / "twistd.pid").exists())
        return output.strip()

    def wait_until_ready(self, port: int) -> None:
        wait_until(lambda: responds_ok(port), "the node to become ready")


class FailingTests(StartCase):
    def test_port_in_use_suggests_working_fix(self) -> None:
        file = self.configure()
        with socket.socket() as one, socket.socket() as other:
            for taken, port in ((one, self.web), (other, self.stream)):
                taken.bind(("127.0.0.1", port))
                taken.listen()
            output = self.startup_error("-n", "relay", f"--config={file}")
            self.assertEqual(self.startup_error("relay", f"--config={file}"), output)
            start, _, flags = output.partition("; to use free ones, add ")
            self.assertEqual(start, f"relay: ports {self.web} and {self.stream} are in use by another program")
            process = self.twistd("-n", "relay", f"--config={file}", *flags.split())
            self.wait_until_ready(int(flags.split()[1]))
            process.terminate()
            self.assertEqual(process.wait(WAIT_S), 0)

    def test_usage_errors_are_not_hidden_by_help(self) -> None:
        self.assertEqual(self.startup_error("-n", "relay", "--prot=1"), "relay: option --prot not recognized")
        self.assertIn("--config=relay.yaml", self.startup_error("-n", "relay", "relay.yaml"))
        file = self.configure(limts={})
        self.assertIn("did you mean limits?", self.startup_error("relay", f"--config={file}"))

    def test_daemon_reports_late_errors_on_terminal(self) -> None:
        """The error is found only after the daemon has detached."""
        file = self.configure()
        (self.folder / "data").mkdir()
        (self.folder / "data" / "node.id").write_text("this is not the id of a node")
        output = self.startup_error("relay", f"--config={file}")
        self.assertEqual(output, f"relay: {self.folder}/data/node.id does not hold a node id of 16 hexadecimal digits")
        self.assertIn("does not hold a node id", (self.folder / "twistd.log").read_text())


class BannerTests(SynchronousTestCase):
    def test_banner_addresses_reach_the_node(self) -> None:
        self.assertNotIn("export", banner(Config()))
        web = Listener(address="tcp6:81", protocols=("http", "websocket"))
        text = banner(Config(listeners=(Listener(address="tcp:8001", protocols=("relay", "wamp")), web)))
        for line in (
            "clients      tcp://127.0.0.1:8001",
            "demo app     http://[::1]:81/",
            "WebSocket    ws://[::1]:81/ws",
            "try          export RELAY_URL=tcp://127.0.0.1:8001",
            "protocols    wamp tcp://127.0.0.1:8001",
        ):
            self.assertIn(f"\n  {line}\n", text)
        text = banner(Config(auth=Auth(jwt=(Jwt(algorithms=("HS256",), secret="s" * 32),))), "", "/etc/relay.yaml")
        self.assertRegex(text, r"export RELAY_TOKEN=\$\(.*relay token create ann --config /etc/relay.yaml\)")

    def test_banner_shows_no_direct_address_if_websocket_is_required(self) -> None:
        protocols = ("websocket", "relay", "wamp")
        listener = Listener(address="tcp:81", protocols=protocols, websocket=WebSocket(required=True))
        text = banner(Config(listeners=(listener,)))
        self.assertIn("wamp ws://127.0.0.1:81/ws\n", text)
        self.assertNotIn("tcp://", text)

    def test_banner_gives_browsers_websocket_urls(self) -> None:
        text = banner(Config())
        self.assertIn("wamp ws://127.0.0.1:8080/ws,", text)
        self.assertIn("centrifuge ws://127.0.0.1:8080/connection/websocket", text)

    def test_banner_prefers_a_later_listener_that_browsers_can_use(self) -> None:
        web = Listener(address="tcp:82", protocols=("websocket", "wamp"))
        text = banner(Config(listeners=(Listener(address="tcp:81", protocols=("wamp",)), web)))
        self.assertIn("protocols    wamp ws://127.0.0.1:82/ws\n", text)

    def test_banner_suggests_no_command_that_cannot_connect(self) -> None:
        listener = Listener(address="tcp:81", protocols=("websocket", "wamp"), websocket=WebSocket(native=False))
        self.assertNotIn("subscribe", banner(Config(listeners=(listener,))))

    def test_banner_quotes_a_path_with_spaces(self) -> None:
        config = Config(auth=Auth(jwt=(Jwt(algorithms=("HS256",), secret="s" * 32),)))
        self.assertIn("--config '/my files/relay.yaml')", banner(config, "", "/my files/relay.yaml"))

    def test_banner_explains_console_key_without_terminal(self) -> None:
        backend, operator = (
            ApiKey(name=name, role=role, hash="sha256$" + "0" * 64)
            for name, role in (("shop", "publish"), ("ops", "admin"))
        )
        self.assertIn("init writes a file with one", banner(Config()))
        self.assertIn("key api operator --role admin", banner(Config(api=Api(keys=(backend,))), "", "relay.yaml"))
        self.assertIn("with the API key of ops\n", banner(Config(api=Api(keys=(backend, operator))), "", "relay.yaml"))
        self.assertNotIn("API key", banner(Config(), "#ticket"))

    def test_banner_shows_reachability_and_paths(self) -> None:
        self.assertIn("from this machine only; in a container", banner(Config()))
        config = Config(data="/var/lib/relay", listeners=(Listener(name="web", address="tcp:8080"),))
        self.assertIn(
            "from other hosts too: web\n  config       /etc/relay.yaml\n  data         /var/lib/relay\n",
            banner(config, "", "/etc/relay.yaml"),
        )


class FirstStartTests(StartCase):
    """The output of a first start that is not on a terminal, as under Docker or systemd."""

    def output(self, *options: str) -> list[str]:
        ports = [f"--port={self.web}", f"--port=stream={self.stream}"]
        process = self.twistd("-n", "relay", "--banner", *ports, *options)
        self.wait_until_ready(self.web)
        process.terminate()
        return process.communicate(timeout=WAIT_S)[0].splitlines()

    def test_no_warnings_and_only_json(self) -> None:
        """With the file from ``relay init`` there is no warning, and the banner does not break a JSON log."""
        file = self.folder / "relay.yaml"
        CliRunner().invoke(cli, ["init", str(file)])
        file.write_text(file.read_text() + "log: {format: json}\n")
        entries = [json.loads(line) for line in self.output(f"--config={file}")]
        self.assertEqual({entry["level"] for entry in entries}, {"info"})
        self.assertIn("sign in with the API key of operator", str(entries))
        self.assertNotIn("SQLite", str(entries))

    def test_hint_opens_the_console_as_printed(self) -> None:
        require("checkout")
        shutil.copy(ROOT / "relay.yaml", self.folder / "my node.yaml")
        ports = [f"--port={self.web}", f"--port=stream={self.stream}"]
        process = self.twistd("-n", "relay", "--banner", "--config=my node.yaml", *ports)
        self.wait_until_ready(self.web)
        console_and_hint = itertools.dropwhile(lambda line: not line.startswith("  console"), process.stdout)
        _, hint = itertools.islice(console_and_hint, 2)

        command = hint.partition("needs an API key: ")[2]
        key = subprocess.check_output(command, shell=True, text=True, timeout=WAIT_S).split()[0]

        def signs_in() -> bool:
            with contextlib.closing(HTTPConnection("127.0.0.1", self.web, timeout=WAIT_S)) as connection:
                connection.request("POST", "/api/v1/login", headers={"Authorization": f"Bearer {key}"})
                return connection.getresponse().status == 200

        wait_until(signs_in, "the node to accept the key", interval_s=0.5)


class PublishedFileTests(SynchronousTestCase):
    def test_own_file_replaces_only_the_newer_modules(self):
        node = NodeProcess()
        self.addCleanup(node.close)
        public = node.folder / "public"
        public.mkdir()
        for name in ("relay-jobs.js", "relay-live.js", "relay-views.js", "relay-queues.js"):
            (public / name).write_bytes(b"// ours")
        node.config["listeners"][0]["http"] = {"files": str(public)}
        node.start()

        def download(name):
            with urllib.request.urlopen(node.page + name, timeout=WAIT_S) as response:
                return response.read()

        self.assertEqual(download("relay-jobs.js"), b"// ours")
        self.assertEqual(download("relay-live.js"), b"// ours")
        self.assertEqual(download("relay-views.js"), b"// ours")
        self.assertIn(b"followJob", download("relay-jobs.d.ts"))
        self.assertIn(b"class Queues", download("relay-queues.js"))

    def start_new_project(self, *names):
        """Start a node with the HTTP settings of ``relay new``, and with these files added to ``public``."""
        node = NodeProcess().on_terminal()
        self.addCleanup(node.close)
        project = node.folder / "shop"
        CliRunner().invoke(cli, ["new", str(project)], catch_exceptions=False)
        for name in names:
            (project / "public" / name).write_bytes(b"ours")
        http = yaml.safe_load((project / "relay.yaml").read_text())["listeners"][0]["http"]
        node.config["listeners"][0]["http"] = http | {"files": str(project / http["files"])}
        return node.start()

    def test_new_project_serves_its_files_that_are_named_like_the_demo_s(self):
        node = self.start_new_project("page.js", "page.css")
        for name in ("page.js", "page.css"):
            with urllib.request.urlopen(node.page + name, timeout=WAIT_S) as response:
                self.assertEqual(response.read(), b"ours")

    def test_hidden_file_is_logged_at_the_start(self):
        node = self.start_new_project("icon.svg")
        node.wait_until(lambda: "public/icon.svg is not served" in node.log)

    def test_banner_shows_the_own_page_without_the_demo(self):
        node = self.start_new_project()
        node.wait_until(lambda: f"your page    {node.page}" in node.log)


class RunningTests(StartCase):
    def test_pid_file_is_default_only_for_daemon(self) -> None:
        file = self.configure()
        for words, name in ((["-n"], ""), (["-n", "--pidfile=my.pid"], "my.pid"), ([], "twistd.pid")):
            process = self.twistd(*words, "relay", f"--config={file}")
            self.wait_until_ready(self.web)
            self.assertEqual([path.name for path in self.folder.glob("*.pid")], [name] if name else [])
            pid = int((self.folder / name).read_text()) if name else process.pid
            os.kill(pid, signal.SIGTERM)
            process.wait(WAIT_S)
            wait_until(lambda: not list(self.folder.glob("*.pid")), "the pid file to be removed")

    def test_node_owns_its_data_after_switching_user(self) -> None:
        """The node also warns about certificates that the new user could not reload."""
        require("root")
        self.folder.chmod(0o755)
        nobody = pwd.getpwnam("nobody")
        certificate, key = Authority("test").issue("localhost")
        (self.folder / "chain.pem").write_bytes(certificate)
        (self.folder / "key.pem").write_bytes(key)
        (self.folder / "key.pem").chmod(0o600)
        file = self.configure()
        config = json.loads((self.folder / file).read_text())
        config["listeners"][1]["tls"] = {"certificate": "chain.pem", "key": "key.pem"}
        (self.folder / file).write_text(json.dumps(config))
        process = self.twistd("-n", "--uid=nobody", "relay", f"--config={file}")
        self.wait_until_ready(self.web)
        process.terminate()
        output, _ = process.communicate(timeout=WAIT_S)
        self.assertIn("may not read key.pem: when the certificate is renewed, the old one stays in use", output)
        self.assertEqual({path.stat().st_uid for path in (self.folder / "data").iterdir()}, {nobody.pw_uid})

    def test_node_stops_within_docker_grace_period(self) -> None:
        timing = Timing()
        self.assertLess(timing.unready_s + GOODBYES_S_MAX + timing.close_timeout_s, DOCKER_STOP_S - 1)

    def test_descriptor_exhaustion_is_logged_and_survived(self) -> None:
        prlimit = require("prlimit")
        node = NodeProcess()
        self.addCleanup(node.close)
        node.inside = lambda command: [str(prlimit), "--nofile=80:80", *command]
        node.start()
        clients = [socket.create_connection(("127.0.0.1", node.stream), 5) for _ in range(100)]
        node.wait_until(lambda: "all of the 80 files and connections that the system allows are open" in node.log)
        self.assertIn("LimitNOFILE=", node.log)
        for client in clients:
            client.close()
        node.wait_until(node.ready)

    def test_stopping_node_reports_unready_before_closing(self) -> None:
        node = NodeProcess({"timing": {"unready_s": 4.0}})
        self.addCleanup(node.close)
        node.start().signal()
        with self.assertRaises(urllib.error.HTTPError) as caught:
            while True:
                urllib.request.urlopen(f"{node.page}readyz", timeout=5).close()
        self.assertEqual(caught.exception.code, 503)
        caught.exception.close()
        with self.assertRaises(OSError):
            while True:
                self.assertFalse(node.ready())
                urllib.request.urlopen(f"{node.page}healthz", timeout=5).close()
