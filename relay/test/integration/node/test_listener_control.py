"""Tests for run-time controls: draining clients, starting and stopping listeners, and changing log levels."""

from __future__ import annotations

import json
import socket
import urllib.error
import urllib.request
from typing import Any

import msgspec
from click.testing import CliRunner
from twisted.internet.task import Clock
from twisted.logger import LogLevel, PredicateResult, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.handlers.drain import DrainOperations
from relay.admin.handlers.loggers import LoggerOperations
from relay.admin.schema.catalog import PREFIX
from relay.admin.schema.listeners import StartListener
from relay.cli.main import cli
from relay.config import Config, Listener, Log
from relay.config.api import Api as ApiConfig
from relay.config.auth import EVERYTHING, Permit
from relay.config.loader.load import read_listener
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.errors import RelayError
from relay.node.listener_control import ListenerOverrides
from relay.node.process.logs import LogLevelFilter
from relay.test.support.fixtures.api import ApiCase
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.tools.console_world import BOSS, CONFIG, VIEWER, Talker, operate
from relay.util.ports import free_port
from relay.wire import kinds
from relay.wire.handshake import Resume


class DrainTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        DrainOperations(self.dispatcher, self.core.gate)
        self.use(ApiConfig(this_machine="admin"))
        self.core.hub.system_procedure_guards[PREFIX] = SystemProcedureGuard(PREFIX, local=False)

    def connect_operator(self, user: str) -> FakeClient:
        """Connect a client that requests the ``operate`` feature and has the permission for it."""
        self.core.permit = Permit(call=("$admin.drain.*",))
        guest = self.core.connect(user, features=("operate",))
        self.core.permit = EVERYTHING
        return guest

    def test_only_operators_are_spared(self):
        """A client that requests ``operate`` without the permission is drained like any other."""
        guest = FakeClient(self.core)
        welcome = guest.hello(user="eve", features=("operate", "resume"))
        self.json("drain.start", b'{"over_s":0}')
        self.assertEqual(guest.goodbye().reason, kinds.DRAIN)
        self.assertIn(welcome.session, self.core.hub.sessions)
        for resume in (None, Resume(welcome.session, welcome.secret, 0)):
            again = FakeClient(self.core)
            again.send(kinds.HELLO, "", {"user": "eve", "features": ("operate", "resume"), "resume": resume}, seq=0)
            self.assertEqual((len(again.inbox), again.goodbye().reason), (1, kinds.UNAVAILABLE))

    def test_drain_disconnects_clients_gradually(self):
        """Each goodbye names the preferred address, and only operators can still connect."""
        guests = [self.core.connect(f"u{number}") for number in range(4)]
        boss = self.connect_operator("ops")
        started = self.json("drain.start", b'{"over_s":4,"to":"wss://b.example"}')
        self.assertEqual([started[name] for name in ("state", "total", "left")], ["draining", 4, 3])
        refused = FakeClient(self.core)
        refused.send(kinds.HELLO, "", {"user": "late"}, seq=0)
        self.assertEqual((refused.goodbye().reason, refused.goodbye().reconnect), (kinds.UNAVAILABLE, True))
        self.connect_operator("ops2")
        self.core.pass_time(2.1)
        self.assertEqual(self.json("drain.show", method="GET")["left"], 1)
        self.core.pass_time(2)
        self.assertEqual(self.json("drain.show", method="GET")["state"], "drained")
        self.assertIsNone(boss.peer.closed)
        goodbye = guests[3].goodbye()
        self.assertEqual((goodbye.reason, goodbye.reconnect_to), (kinds.DRAIN, "wss://b.example"))

    def test_cancelled_drain_admits_clients_again(self):
        guests = [self.core.connect(f"u{number}") for number in range(4)]
        self.json("drain.start", b'{"over_s":4}')
        self.core.pass_time(1.1)
        self.assertEqual(self.json("drain.cancel")["state"], "open")
        self.core.pass_time(5)
        self.assertEqual([guest.peer.closed is None for guest in guests], [False, False, True, True])
        self.core.connect("late")
        self.json("drain.start", b'{"over_s":0}')
        self.assertEqual(self.json("drain.show", method="GET")["state"], "drained")

    def test_drain_reports_remaining_clients(self):
        for number in range(2):
            self.core.connect(f"u{number}")
        self.json("drain.start", b'{"over_s":2}')
        self.send("drain.follow", method="GET")
        self.core.pass_time(3)
        stream = self.talk.transport.take().decode()
        states = [json.loads(line[6:])["state"] for line in stream.splitlines() if line.startswith("data: ")]
        self.assertEqual((states[0], states[-1]), ("draining", "drained"))

    def test_invalid_address_is_refused(self):
        for body in (b'{"to":"b.example"}', b'{"over_s":-1}', b'{"over_s":1e99}'):
            self.problem(422, "drain.start", body)


class LoggerTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        self.clock = Clock()
        self.levels = LogLevelFilter(Log(levels={"relay.core": "warn"}))
        LoggerOperations(self.dispatcher, self.levels, self.clock, lambda: 1000.0 + self.clock.seconds())
        self.use(ApiConfig(this_machine="admin"))

    def test_log_level_applies_until_reset(self):
        """A level also applies to child loggers, survives a reload, and can expire."""
        self.levels({"log_namespace": "relay.core.gate", "log_level": LogLevel.info})
        response = self.json("logger.set", b'{"logger":"relay.core.gate","level":"debug","for_s":60}')
        self.assertEqual(response["names"], ["relay.core.gate"] if self.levels.names() else [])
        rows = {row["logger"]: row for row in response["loggers"]}
        self.assertEqual(rows["relay.core.gate"]["until_at_ms"], 1_060_000)
        self.assertEqual((rows[""]["level"], rows["relay.core"]["configured"]), ("info", "warn"))
        self.levels.configure(Log())
        self.assertIs(self.levels.level("relay.core.gate"), LogLevel.debug)
        self.assertIs(self.levels.level("relay.core"), LogLevel.info)
        self.clock.advance(60)
        self.levels.expire(self.clock.seconds())
        self.assertIs(self.levels.level("relay.core.gate"), LogLevel.info)
        self.json("logger.set", b'{"level":"error"}')
        self.assertIs(self.levels.level("anything"), LogLevel.error)
        self.json("logger.reset")
        self.assertIs(self.levels.level("anything"), LogLevel.info)

    def test_operators_changes_are_logged_at_every_level(self):
        with capturedLogs() as events:
            self.json("logger.set", b'{"level":"error"}')
            self.json("publish/news", b"1")
        written = [event["operation"] for event in events if self.levels(event) is not PredicateResult.no]
        self.assertEqual(written, ["logger.set"])

    def test_invalid_level_or_name_is_refused(self):
        for body in (b"{}", b'{"level":"loud"}', b'{"level":"info","logger":"a..b"}', b'{"level":"info","for_s":-1}'):
            self.problem(422, "logger.set", body)


class DeclaredTests(SynchronousTestCase):
    def test_listener_is_given_as_object_or_yaml(self):
        expected = Listener(name="extra", address="tcp:9000", protocols=("relay",))
        for settings in ({"address": "tcp:9000", "protocols": ["relay"]}, "{address: tcp:9000, protocols: [relay]}"):
            self.assertEqual(read_listener("extra", settings, {}), expected)

    def test_errors_suggest_a_fix(self):
        for settings, words in (
            ({"adress": "tcp:1"}, "did you mean address"),
            ({"address": "tcp:1", "protocols": ["rely"]}, "relay"),
            ("{address: [", "settings:"),
            ("hello", "expected an object"),
            (None, "expected an object"),
            ({"address": [9000]}, "settings: listeners[0].address"),
            ({1: 2}, "must be text"),
        ):
            self.assertIn(words, str(self.assertRaises(RelayError, read_listener, "extra", settings, {})))

    def test_log_omits_listener_secrets(self):
        settings = {"address": "udp:9000", "kcp": {"key": "hidden"}}
        redacted = StartListener(listener="a", settings=settings).redacted()
        self.assertEqual(redacted, StartListener(listener="a", settings={"address": "udp:9000", "kcp": "…"}))
        self.assertNotIn("hidden", repr(StartListener(settings="{kcp: {key: hidden}}").redacted()))
        for text in ("{kcp: {key: hidden}", "{kcp: {key: *hidden}}", "{kcp: {key: !hidden a}}"):
            error = self.assertRaises(RelayError, read_listener, "a", text, {})
            self.assertIn("(line 1, column", str(error))
            self.assertNotIn("hidden", str(error))

    def test_runtime_changes_survive_reload(self):
        """If the file later defines the same listener, the file takes precedence."""
        web, stream, extra = (Listener(name=name, address="tcp:0") for name in ("web", "stream", "extra"))
        overrides = ListenerOverrides()
        overrides.started["extra"], overrides.stopped["web"] = extra, web
        config = Config(listeners=(web, stream))
        self.assertEqual([listener.label for listener in overrides.apply_to(config).listeners], ["stream", "extra"])
        overrides.prune(config)
        self.assertEqual((list(overrides.started), list(overrides.stopped)), (["extra"], ["web"]))
        changed = msgspec.structs.replace(extra, address="tcp:1")
        overrides.prune(Config(listeners=(stream, changed)))
        self.assertEqual((overrides.started, overrides.stopped), ({}, {}))
        self.assertEqual(overrides.apply_to(Config(listeners=(stream, changed))).listeners, (stream, changed))

    def test_started_standby_listener_follows_the_file(self):
        """It stays open over a reload, and takes the file's new settings whether it is open or stopped."""
        web = Listener(name="web", address="tcp:0")
        later = Listener(name="later", address="tcp:1")
        changed = msgspec.structs.replace(later, address="tcp:2")
        config = Config(listeners=(web,), standby_listeners=(changed,))
        overrides = ListenerOverrides()
        self.assertEqual(overrides.apply_to(config).listeners, (web,))
        overrides.started["later"] = later
        self.assertEqual(overrides.apply_to(config).listeners, (web, changed))
        overrides.stopped["later"] = later
        overrides.prune(config)
        self.assertEqual((overrides.apply_to(config).listeners, overrides.stopped), ((web,), {"later": changed}))


class NodeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = NodeProcess(CONFIG)
        self.addCleanup(self.node.close)
        self.node.start()

    def error_of(self, status: int, name: str, request: dict[str, Any]) -> str:
        """Check that an operation fails with ``status``, and return the error message."""
        error = self.assertRaises(urllib.error.HTTPError, operate, self.node, name, request)
        self.assertEqual(error.code, status)
        return str(json.load(error)["detail"])

    def listener_states(self) -> dict[str, str]:
        return {row["listener"]: row["state"] for row in operate(self.node, "listener.list", {})["listeners"]}

    def test_listeners_start_and_stop_at_run_time(self) -> None:
        settings = {"address": "tcp:0:interface=127.0.0.1", "protocols": ["relay"]}
        started = operate(self.node, "listener.start", {"listener": "extra", "settings": settings})
        self.assertEqual((started["state"], started["started_by"]), ("listening", "operator"))
        client = Talker(started["port"], "ann")
        self.assertEqual(operate(self.node, "listener.start", {"listener": "extra"})["port"], started["port"])
        operate(self.node, "node.reload", {})
        self.assertEqual(operate(self.node, "listener.stop", {"listener": "extra", "over_s": 0})["state"], "stopping")
        goodbye = client.hear("goodbye")["body"]
        self.assertEqual((goodbye["name"], goodbye["reconnect"]), ("drain", True))
        self.assertIn("extra was stopped", goodbye["text"])
        client.close()
        self.assertRaises(OSError, socket.create_connection, ("127.0.0.1", started["port"]), 1)

        operate(self.node, "listener.stop", {"listener": "stream"})
        operate(self.node, "node.reload", {})
        expected = {"web": "listening", "stream": "stopped", "extra": "stopped"}
        self.node.wait_until(lambda: self.listener_states() == expected)
        self.assertIn("only listener with the HTTP API", self.error_of(409, "listener.stop", {"listener": "web"}))
        operate(self.node, "listener.start", {"listener": "stream"})
        Talker(self.node.stream, "ann").close()

        self.assertIn("did you mean web", self.error_of(404, "listener.stop", {"listener": "wep"}))
        taken = {"address": f"tcp:{self.node.web}", "protocols": ["relay"]}
        self.assertIn("] conflict: ", self.error_of(409, "listener.start", {"listener": "x", "settings": taken}))
        with socket.create_server(("127.0.0.1", free_port())) as other:
            port = other.getsockname()[1]
            taken = {"address": f"tcp:{port}:interface=127.0.0.1"}
            self.assertIn("in use", self.error_of(409, "listener.start", {"listener": "x", "settings": taken}))
        self.check_stopping_own_listener()
        self.check_unsaved_configuration()
        self.node.config |= {"limits": {"frame_byte_max": 1}, "timing": {"drain_s": "soon"}}
        self.node.write_config()
        message = self.error_of(422, "node.check", {})
        self.assertTrue("frame_bytes_max" in message and "drain_s" in message, message)
        log = self.node.log
        self.assertIn("listener.stop", log)
        self.assertIn("ops from 127.0.0.1: listener.start", log)

    def check_unsaved_configuration(self) -> None:
        """Checking an unsaved configuration needs write access, because it can name files on the host."""
        text = self.node.file.read_text()
        self.assertEqual(operate(self.node, "node.check", {"text": text}), operate(self.node, "node.check", {}))
        wrong = "limits:\n  frame_byte_max: 1\nlisteners:\n- {address: 'tcp:0', protocols: [relay]}\n"
        message = self.error_of(409, "node.check", {"text": wrong})
        self.assertIn("configuration:2: limits.frame_byte_max", message)
        self.assertIn("configuration:4: listeners[0].address: other machines can reach", message)
        with self.assertRaises(urllib.error.HTTPError) as caught:
            operate(self.node, "node.check", {"text": text}, VIEWER)
        self.assertEqual(caught.exception.code, 403)

    def check_stopping_own_listener(self) -> None:
        """A client that stops its own listener gets the response before the connection closes."""
        settings = {"address": "tcp:0:interface=127.0.0.1", "protocols": ["http"]}
        port = operate(self.node, "listener.start", {"listener": "extra", "settings": settings})["port"]
        request = urllib.request.Request(
            f"http://127.0.0.1:{port}/api/v1/listener.stop",
            b'{"listener":"extra"}',
            {"Authorization": f"Bearer {BOSS}", "Content-Type": "application/json"},
        )
        with urllib.request.urlopen(request, timeout=10) as answer:
            self.assertEqual(answer.headers["Connection"], "close")
            self.assertEqual(json.load(answer)["listener"], "extra")


class CommandTests(SynchronousTestCase):
    def test_node_is_drained_from_command_line(self) -> None:
        node = NodeProcess()
        self.addCleanup(node.close)
        node.start()
        clients = [Talker(node.stream, user) for user in ("ann", "bob")]

        def relay(*words: str) -> str:
            result = CliRunner().invoke(cli, [*words, "--url", node.tcp])
            self.assertEqual(result.exit_code, 0, result.output)
            return result.output

        self.assertIn("draining", relay("drain", "start", "--over-s", "2"))
        self.assertIn("state drained", relay("drain", "follow"))
        self.assertEqual([client.hear("goodbye")["body"]["name"] for client in clients], ["drain", "drain"])
        for client in clients:
            client.close()
        with self.assertRaises(urllib.error.HTTPError), urllib.request.urlopen(f"{node.page}readyz", timeout=10):
            self.fail("the node says that it is ready")
        self.assertIn("open", relay("drain", "cancel"))
        Talker(node.stream, "ann").close()
        self.assertIn("debug", relay("logger", "set", "relay.core", "--level", "debug"))
        output = relay("listener", "start", "extra", "--settings", "{address: 'tcp:0:interface=127.0.0.1'}", "--json")
        Talker(json.loads(output)["port"], "bob").close()


class WorkerTests(SynchronousTestCase):
    def test_controls_apply_to_all_workers(self) -> None:
        node = NodeProcess(merged(CONFIG, {"workers": 2}))
        self.addCleanup(node.close)
        node.start()
        clients = [Talker(node.stream, f"u{number}") for number in range(12)]
        self.assertEqual(operate(node, "drain.start", {"over_s": 1})["total"], 12)
        self.assertEqual({client.hear("goodbye")["body"]["name"] for client in clients}, {"drain"})
        node.wait_until(lambda: operate(node, "drain.show", {})["state"] == "drained")
        operate(node, "drain.cancel", {})
        again = [Talker(node.stream, f"u{number}") for number in range(12)]
        operate(node, "logger.set", {"logger": "relay.core", "level": "debug"})
        operate(node, "listener.stop", {"listener": "stream", "over_s": 0})
        self.assertEqual({client.hear("goodbye")["body"]["name"] for client in again}, {"drain"})
        for client in (*clients, *again):
            client.close()
        self.assertRaises(OSError, socket.create_connection, ("127.0.0.1", node.stream), 1)
