"""Runs the files of ``relay production``, ``deploy/systemd`` and ``deploy/monitoring`` with the real programs.

Only ports, paths and the waiting times of Prometheus are changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from pathlib import Path
from typing import Any

import jwt
import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli._config_generator import BUDGET_SECTIONS
from relay.cli.main import cli
from relay.client import aio
from relay.client.options import ClientOptions, TlsFiles
from relay.errors import Expired, Unauthenticated
from relay.test.support.deployment import run_relay, status_of
from relay.test.support.paths import DATA, DEPLOY, DOCS
from relay.test.support.requirements import require
from relay.test.support.servers.front_proxy import start_tls_proxy
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.prometheus import Prometheus
from relay.util.ports import free_port

PROJECT = f"""
listeners:
  - {{name: web, address: "127.0.0.1:8080", protocols: [http, websocket]}}
  - {{name: local, address: "127.0.0.1:8000", protocols: [relay]}}
auth:
  jwt:
    - name: app
      algorithms: [HS256]
      secret: {{env: TOKEN_KEY}}
      permissions: {{publish: ["room.*"], subscribe: ["room.*"], presence: ["room.*"]}}
api:
  keys: [{{name: backend, hash: sha256${"0" * 64}, session_listeners: [local]}}]
channels: [{{pattern: "room.*", history: {{kind: durable, age_s_max: 1d}}}}]
log: {{format: json}}
"""
MONITORING = DEPLOY / "monitoring"
SYSTEMD = DEPLOY / "systemd"


class ProductionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(tempfile.mkdtemp(prefix="relay-production-"))
        self.addCleanup(shutil.rmtree, self.folder)
        file = self.folder / "relay.yaml"
        file.write_text(PROJECT + BUDGET_SECTIONS)
        command = ["production", str(file), "--name=relay.example.org", "--origin=https://app.example.org"]
        CliRunner().invoke(cli, command, catch_exceptions=False)

        generated = self.folder / "production"
        file.write_text((generated / "node1.yaml").read_text().replace("file: production/", f"file: {generated}/"))
        self.key = generated / "secrets/auth.jwt.app.secret"
        self.backend = (generated / "api-keys/backend").read_text()
        self.operator = (generated / "api-keys/operator").read_text()
        self.admin = free_port()

    def start_node(self) -> NodeProcess:
        config: dict[str, Any] = yaml.safe_load((self.folder / "relay.yaml").read_text())
        node = NodeProcess()
        self.addCleanup(node.close)
        web, local, admin = config["listeners"]
        web["address"] = web["address"].replace("8080", str(node.web))
        local["address"] = local["address"].replace("8000", str(node.stream))
        admin["address"] = admin["address"].replace("9080", str(self.admin))
        config["log"]["file"] = str(self.folder / "relay.log")
        config["data"] = str(self.folder / "data")
        node.config = config
        return node.start()

    def token(self, user: str, lifetime_s: int = 3600) -> str:
        """Sign a token as a back end would with its own library."""
        return jwt.encode(
            {"sub": user, "exp": int(time.time()) + lifetime_s}, jwt.Key.load(self.key.read_text(), "HS256")
        )

    def test_node_behind_nginx_enforces_tokens(self) -> None:
        node = self.start_node()
        port, certificate = start_tls_proxy(self, node)
        url = f"wss://127.0.0.1:{port}/ws"
        options = ClientOptions(tls=TlsFiles(ca=certificate))

        async def talk() -> None:
            async with await aio.connect(url, token=self.token("ann"), options=options) as ann:
                room = await ann.subscribe("room.1", presence=True)
                published = await ann.publish("room.1", "hello")
                assert published is not None
                self.assertEqual(
                    (published.offset, (await anext(room)).value, room.members[0].user), (1, "hello", "ann")
                )
            for token, error in (("", Unauthenticated), (self.token("ann", -3600), Expired)):
                with self.assertRaises(error):
                    await aio.connect(url, token=token, options=options)

        asyncio.run(asyncio.wait_for(talk(), 60))
        self.assertIn('"ann"', (self.folder / "relay.log").read_text().replace("'", '"'))
        self.check_back_end(node, port, certificate)
        self.check_browser(port, certificate)
        self.check_operator(node)

    def check_back_end(self, node, port, certificate):
        """The back end's key publishes through nginx and enqueues for a worker, but cannot read."""
        bearer = {"Authorization": f"Bearer {self.backend}"}
        self.assertEqual(status_of(port, "/api/v1/publish/room.1", bearer, b"hi", certificate), 200)
        self.assertEqual(status_of(port, "/api/v1/publish/room.1", {}, b"hi", certificate), 401)
        self.relay(node, self.backend, "queue", "enqueue", "jobs.mail", "a job")
        self.relay(node, self.backend, "session", "list", fails_with="permission")
        create = ["token", "create", "mailer", "--consume", "jobs.**", "--config", str(self.folder / "relay.yaml")]
        worker = CliRunner().invoke(cli, create).stdout.strip()
        self.assertIn("a job", self.relay(node, worker, "queue", "consume", "jobs.mail", "--count", "1"))

    def check_browser(self, port, certificate):
        """Only pages of the listed origin get a WebSocket, and the public sees no pages or metrics."""
        upgrade = {
            "Connection": "Upgrade",
            "Upgrade": "websocket",
            "Sec-WebSocket-Version": "13",
            "Sec-WebSocket-Key": "AAAAAAAAAAAAAAAAAAAAAA==",
            "Sec-WebSocket-Protocol": "relay.v1.bin",
        }
        for origin, status in (("https://app.example.org", 101), ("https://other.example.org", 403)):
            self.assertEqual(status_of(port, "/ws", {**upgrade, "Origin": origin}, ca=certificate), status)
        for path in ("/", "/console", "/api/v1/openapi.json", "/metrics"):
            self.assertIn(status_of(port, path, ca=certificate), (401, 404), path)

    def check_operator(self, node):
        """One key opens the console and authorizes commands."""
        self.assertEqual(status_of(self.admin, "/console"), 200)
        bearer = {"Authorization": f"Bearer {self.operator}", "Content-Type": "application/json"}
        self.assertEqual(status_of(self.admin, "/api/v1/login", bearer, b"{}"), 200)
        self.assertIn("sessions", json.loads(self.relay(node, self.operator, "session", "list", "--json")))
        self.relay(node, "relay_" + "x" * 43, "session", "list", fails_with="unknown API key")

    def relay(self, node, token, *arguments, fails_with=""):
        """Run a command against the node, check its outcome, and return its output."""
        result = run_relay(*arguments, "--url", node.tcp, "--token", token)
        self.assertEqual(result.returncode != 0, bool(fails_with), result.stderr)
        self.assertIn(fails_with, result.stderr)
        return result.stdout

    def test_dashboard_uses_existing_metrics(self) -> None:
        port = free_port()
        address = f"tcp:127.0.0.1:{port}"
        node = NodeProcess(
            {
                "cluster": {
                    "name": "one",
                    "node": 1,
                    "listen": f"tcp:{port}:interface=127.0.0.1",
                    "peers": [{"node": 1, "address": address}],
                },
            }
        )
        self.addCleanup(node.close)
        page = _metrics_text(node.start())
        exported = {line.split()[2] for line in page.splitlines() if line.startswith("# TYPE")}
        labels: dict[str, set[str]] = {}
        for name, label_text in re.findall(r"^(\w+)\{(.*)\}", page, re.MULTILINE):
            labels.setdefault(name, set()).update(re.findall(r'(\w+)="', label_text))
        board = json.loads((MONITORING / "grafana.json").read_text())
        panels = [inner for panel in board["panels"] for inner in (panel, *panel.get("panels", ()))]
        self.assertEqual(len({panel["id"] for panel in panels}), len(panels))
        queries = [(panel["title"], target["expr"]) for panel in panels for target in panel.get("targets", ())]
        self.assertGreater(len(queries), 30)
        for title, expression in queries:
            names = set(re.findall(r"\b(?:relay|process)_\w+", expression))
            self.assertEqual({name for name in names if name.removesuffix("_bucket") not in exported}, set(), title)
            used_labels = set(re.findall(r"(\w+)=", expression))
            used_labels.update(*(clause.split(", ") for clause in re.findall(r"by \((.*?)\)", expression)))
            known_labels = set().union(*(labels.get(name, used_labels) for name in names)) | {
                "instance",
                "job",
                "alertname",
                "alertstate",
            }
            self.assertEqual(used_labels - known_labels, set(), title)
        rules = [
            {"record": f"panel:{number}", "expr": expression.replace("$__rate_interval", "1m")}
            for number, (_, expression) in enumerate(queries)
        ]
        file = self.folder / "rules.yaml"
        file.write_text(yaml.safe_dump({"groups": [{"name": "panels", "rules": rules}]}))
        result = subprocess.run([require("promtool"), "check", "rules", str(file)], capture_output=True, text=True)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_promtool_accepts_rules_and_alerts_fire(self) -> None:
        promtool = require("promtool")
        for name in ("alerts.yaml", "prometheus.yaml"):
            shutil.copy(MONITORING / name, self.folder)
        shutil.copy(DATA / "alerts_test.yaml", self.folder)
        for words in ("check rules alerts.yaml", "check config prometheus.yaml", "test rules alerts_test.yaml"):
            result = subprocess.run([promtool, *words.split()], cwd=self.folder, capture_output=True, text=True)
            self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_systemd_accepts_unit(self) -> None:
        analyze = require("systemd-analyze")
        text = (SYSTEMD / "relay.service").read_text().replace("/opt/relay/bin", str(Path(sys.executable).parent))
        unit = self.folder / "relay.service"
        unit.write_text(text.replace("User=relay", "User=root"))
        result = subprocess.run([analyze, "verify", str(unit)], capture_output=True, text=True)
        about = [line for line in result.stderr.splitlines() if "relay.service" in line]
        self.assertEqual((result.returncode, about), (0, []))

    def test_unit_signals_only_the_node(self) -> None:
        self.assertIn("KillMode=mixed", (SYSTEMD / "relay.service").read_text().splitlines())

    def test_reload_fails_before_the_signal_for_a_file_that_the_node_refuses(self) -> None:
        check, send_signal = re.findall(r"^ExecReload=(.*)", (SYSTEMD / "relay.service").read_text(), re.MULTILINE)
        self.assertEqual(send_signal, "/opt/relay/bin/relay config reload $MAINPID")
        file = self.folder / "reloaded.yaml"
        arguments = check.replace("/etc/relay/relay.yaml", str(file)).split()
        self.assertEqual(arguments.pop(0), "/opt/relay/bin/relay")
        for text, status in (("log: {level: warn}", 0), ("limitz: {}", 2), ("# Nothing is left.", 2)):
            file.write_text(text)
            self.assertEqual(run_relay(*arguments).returncode, status, text)

    def test_check_for_a_reload_does_not_report_the_nodes_own_port(self) -> None:
        file = self.folder / "reloaded.yaml"
        with socket.create_server(("127.0.0.1", 0)) as listener:
            file.write_text(f"listeners: [{{address: '127.0.0.1:{listener.getsockname()[1]}'}}]")
            self.assertIn("is in use", run_relay("config", "check", str(file)).stderr)
            self.assertNotIn("is in use", run_relay("config", "check", str(file), "--for-reload").stderr)

    def test_units_never_give_up(self) -> None:
        for name in ("relay.service", "relay-expose.service"):
            self.assertIn("StartLimitIntervalSec=0", (SYSTEMD / name).read_text().splitlines())

    def test_documented_socket_is_writable_under_unit(self) -> None:
        """The manual puts Unix sockets in the unit's runtime directory, because the rest of /run is read-only."""
        (directory,) = re.findall(r"^RuntimeDirectory=(.*)", (SYSTEMD / "relay.service").read_text(), re.MULTILINE)
        for page in ("deployment/systemd.md", "integrations/transports.md"):
            sockets = re.findall(r"unix:(/run/[\w/.]+)", (DOCS / page).read_text())
            self.assertEqual({Path(path).parent for path in sockets}, {Path("/run", directory)}, page)

    def test_logrotate_rules_rotate_log(self) -> None:
        logrotate = require("logrotate")
        log = self.folder / "relay.log"
        node = self.start_node()
        text = (SYSTEMD / "logrotate").read_text().replace("/var/log/relay/*.log", str(log))
        rules = self.folder / "rules"
        rules.write_text(text.replace("su relay relay", "su root root"))
        command = [logrotate, "--force", "--state", str(self.folder / "state"), str(rules)]
        subprocess.run(command, capture_output=True, text=True, check=True)
        self.assertTrue(log.with_suffix(".log.1").exists())
        node.signal(signal.SIGHUP)  # makes the node log a line
        node.wait_until(log.exists)


class ChecklistTests(SynchronousTestCase):
    """Follows ``docs/deployment/checklist.md``. The steps share one node, because each builds on the one before."""

    def test_node_is_set_up_monitored_and_restored(self):
        self.set_up_node()
        self.prometheus = Prometheus(self.admin)
        self.addCleanup(self.prometheus.close)
        self.prometheus.start()
        self.node.start()
        self.port, self.certificate = start_tls_proxy(self, self.node)

        self.check_alerts_use_existing_metrics()
        self.check_healthy_node_raises_no_alert()
        self.check_stopped_worker_raises_an_alert()
        self.check_restore_after_losing_the_data()

    def set_up_node(self):
        """Run ``relay init``, and add the proxy, the private port and a durable history."""
        self.node = NodeProcess()
        self.addCleanup(self.node.close)
        self.admin = free_port()
        file = self.node.folder / "relay.yaml"
        self.backend, self.operator = re.findall(r"relay_[\w-]{43}", self.relay("init", str(file)))

        config = yaml.safe_load(file.read_text())
        web, stream = config["listeners"]
        web["address"] = web["address"].replace("8080", str(self.node.web))
        web["proxies"] = {"trusted": ["127.0.0.1"]}
        stream["address"] = stream["address"].replace("8000", str(self.node.stream))
        config["listeners"].append({"address": f"tcp:{self.admin}:interface=127.0.0.1", "protocols": ["admin"]})
        config["channels"].append({"pattern": "room.*", "history": {"kind": "durable"}})
        config["auth"]["jwt"][0]["permissions"]["subscribe"].append("room.*")
        self.node.config = config
        self.node.write_config()
        self.relay("config", "check", str(self.node.file))

    def relay(self, *arguments):
        """Run a command in the node's working directory, and return its output."""
        with contextlib.chdir(self.node.folder):
            result = CliRunner().invoke(cli, arguments, standalone_mode=False, catch_exceptions=False)
        self.assertFalse(result.return_value, result.output)
        return result.stdout.strip()

    def token(self, *arguments):
        return self.relay("token", "create", *arguments, f"--config={self.node.file}")

    def post(self, key, operation, **request):
        headers = {"Authorization": f"Bearer {key}", "Content-Type": "application/json"}
        status = status_of(self.port, f"/api/v1/{operation}", headers, json.dumps(request).encode(), self.certificate)
        self.assertEqual(status, 200, operation)

    def run_client(self, token, work):
        """Connect through nginx, and return the result of ``work(client)``."""

        async def run():
            options = ClientOptions(tls=TlsFiles(ca=self.certificate))
            async with await aio.connect(f"wss://127.0.0.1:{self.port}/ws", token=token, options=options) as client:
                return await work(client)

        return asyncio.run(asyncio.wait_for(run(), 60))

    def process_one_job(self, queue):
        async def work(client):
            job = await anext(aiter(client.consume(queue)))
            await job.ack()
            return job.value

        return self.run_client(self.token("worker", "--consume", "jobs.**"), work)

    def check_alerts_use_existing_metrics(self):
        exported = set(re.findall(r"^# TYPE (\w+)", _metrics_text(self.node), re.MULTILINE))
        node_group, queue_group, _ = yaml.safe_load((MONITORING / "alerts.yaml").read_text())["groups"]
        for rule in node_group["rules"] + queue_group["rules"]:
            names = set(re.findall(r"\b(?:relay|process)_\w+", rule["expr"]))
            self.assertEqual(names - exported, set(), rule["alert"])

    def check_healthy_node_raises_no_alert(self):
        tomorrow_ms = int(time.time() + 86_400) * 1000
        self.post(self.backend, "publish", channel="room.1", text="hello")
        self.post(self.backend, "push", name="note", user="offline", level=1, text="for later")
        self.post(self.backend, "enqueue", queue="jobs.reminders", text="tomorrow", deliver_at=tomorrow_ms)
        self.post(self.backend, "enqueue", queue="jobs.mail", text="first")
        self.assertEqual(self.process_one_job("jobs.mail"), "first")

        query = self.prometheus.query
        self.prometheus.wait_until(lambda: query('relay_queue_events_total{event="acked"} offset 2s == 1'))
        # This includes pending alerts. On a busy machine, the event loop really does lag.
        self.prometheus.wait_until(lambda: not query('ALERTS{alertname!="RelayLoopBlocked"}'))

    def check_stopped_worker_raises_an_alert(self):
        """The inbox message and the reminder are older than this job, so a false alert would have fired first."""
        self.post(self.backend, "enqueue", queue="jobs.mail", text="second")
        self.prometheus.wait_until(self.prometheus.fired_alerts)
        self.assertEqual(self.prometheus.fired_alerts(), {("RelayQueueStands", "jobs.mail")})

    def check_restore_after_losing_the_data(self):
        revoked_token = self.token("eve")
        claims = jwt.decode(revoked_token, options={"verify_signature": False})
        self.post(self.operator, "token.revoke", token=claims["jti"])
        self.relay("store", "backup", f"--config={self.node.file}", "backup.db")

        self.node.kill()
        shutil.rmtree(self.node.folder / "relay-data")
        self.relay("store", "restore", f"--config={self.node.file}", "backup.db")
        self.node.start()

        async def read_last_message(client):
            room = await client.subscribe("room.1", last=1)
            return (await anext(room)).value

        self.assertEqual(self.run_client(self.token("ann"), read_last_message), "hello")
        self.assertEqual(self.process_one_job("jobs.mail"), "second")
        with self.assertRaisesRegex(Unauthenticated, "revoked"):
            self.run_client(revoked_token, read_last_message)


def _metrics_text(node: NodeProcess) -> str:
    with urllib.request.urlopen(f"{node.page}metrics", timeout=10) as answer:
        text: str = answer.read().decode()
    return text
