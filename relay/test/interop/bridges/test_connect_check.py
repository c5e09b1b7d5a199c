"""Tests for ``relay config check --connect`` with servers other than Redis."""

import json
import tempfile
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox
from relay.test.support.deployment import RELAY
from relay.test.support.fixtures.tls import Authority
from relay.test.support.servers import forking
from relay.test.support.servers.broker_process import MosquittoProcess
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.recording_server import RecordingServer, server_context
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port


class CheckTestCase(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(self.enterContext(tempfile.TemporaryDirectory()))

    def check(self, config, **environment):
        """Return the problems and the notes."""
        file = self.folder / "relay.json"
        file.write_text(json.dumps({"data": str(self.folder / "data"), **config}))
        command = [RELAY, "config", "check", "--json", "--connect", str(file)]
        completed = forking.run(command, env=inherited() | environment, timeout=120)
        report = json.loads(completed.stdout)
        self.assertEqual(completed.returncode, 2 if report["problems"] else 0)
        return report["problems"], report.get("notes", [])

    def start(self, server):
        self.addCleanup(server.close)
        server.start()
        return server


class BrokerTests(CheckTestCase):
    def bridge(self, *ports):
        source = {"name": "in", "topic": "in", "channel": "out"}
        return {"bridges": [{"kind": "mqtt", "servers": [f"127.0.0.1:{port}" for port in ports], "sources": [source]}]}

    def test_broker_that_is_down_is_a_problem(self):
        (problem,), _ = self.check(self.bridge(free_port()))
        self.assertIn("bridges[0]: cannot use 127.0.0.1:", problem)

    def test_one_server_that_is_down_is_a_note(self):
        closed_port = free_port()
        problems, notes = self.check(self.bridge(closed_port, self.start(MosquittoProcess()).port))
        self.assertEqual(problems, [])
        (note,) = [note for note in notes if note.startswith("bridges[0]")]
        self.assertIn(f":{closed_port}", note)

    def test_wrong_password_of_a_bus(self):
        redis = self.start(RedisProcess("--requirepass", "right"))
        (problem,), _ = self.check({"bus": {"kind": "redis", "servers": [f"redis://:hunter2@127.0.0.1:{redis.port}"]}})
        self.assertIn("WRONGPASS", problem)
        self.assertNotIn("hunter2", problem)


class PostgresTests(CheckTestCase):
    def test_only_the_missing_table_is_named(self):
        postgres = self.start(PostgresProcess())
        with postgres.connect() as connection:
            Outbox(connection, "present").create_table()
        sources = [{"name": name, "topic": name} for name in ("present", "absent")]
        dsn = f"postgresql://postgres@127.0.0.1:{postgres.port}/postgres"
        (problem,), _ = self.check({"bridges": [{"kind": "postgres", "dsn": dsn, "sources": sources}]})
        self.assertIn("absent", problem)


class UrlTests(CheckTestCase):
    def check_hook(self, url, **environment):
        problems, _ = self.check({"auth": {"http": [{"url": url}]}}, **environment)
        return problems

    def check_certificate_for(self, address):
        authority = Authority("shop's authority")
        trusted = self.folder / "ca.pem"
        trusted.write_bytes(authority.certificate)
        server = RecordingServer(tls=server_context(self.folder, authority.issue("shop", address=address)))
        self.addCleanup(server.close)
        return self.check_hook(f"https://127.0.0.1:{server.port}/", SSL_CERT_FILE=str(trusted))

    def test_no_request_is_sent(self):
        server = RecordingServer()
        self.addCleanup(server.close)
        self.assertEqual(self.check_hook(f"http://127.0.0.1:{server.port}/"), [])
        self.assertEqual(server.received, b"")

    def test_closed_port_is_reported_without_the_password(self):
        (problem,) = self.check_hook(f"http://ann:hunter2@127.0.0.1:{free_port()}/")
        self.assertIn("auth.http[0].url: cannot connect to 127.0.0.1:", problem)
        self.assertNotIn("hunter2", problem)

    def test_right_certificate(self):
        self.assertEqual(self.check_certificate_for("127.0.0.1"), [])

    def test_certificate_for_another_name(self):
        (problem,) = self.check_certificate_for("other.test")
        self.assertIn("is for another name", problem)
