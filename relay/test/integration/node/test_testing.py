"""Tests ``relay.testing`` and the pytest plugin as an application would use them."""

import asyncio
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client import connect
from relay.test.support.polling import wait_until
from relay.testing import RelayServer, StartupError

CONFIG = """
data: ./production-data
log: {file: ./production.log}
listeners:
  - {address: "tcp:1:interface=127.0.0.1", protocols: [http, websocket], websocket: {path: /live}}
auth:
  jwt:
    - algorithms: [HS256]
      secret: {env: UNSET_IN_TESTS}
      user_claim: name
      permissions: {subscribe: ["user.{user}"]}
channels:
  - {pattern: "**", history: {}}
"""
TESTS = """
import sys
import pytest

@pytest.fixture
def relay_settings():
    return {"channels": [{"pattern": "extra", "history": {}}]}

def test_unused_plugin_imports_nothing():
    loaded = {name for name in sys.modules if name.partition(".")[0] in ("relay", "twisted")}
    assert loaded == {"relay", "relay._pytest_plugin"}

def test_fails(relay_server):
    print("pid", relay_server.pid, relay_server.url)
    offsets = [relay_server.backend.publish(channel, 1).offset for channel in ("extra", "other")]
    assert offsets != [1, 0], "settings applied"
"""
KEYS = """
api:
  this_machine: admin
  keys:
    - {name: shop, role: publish, names: ["board.*"], may_log_out: true}
"""
KEY_TESTS = """
import asyncio
import pytest
from relay.errors import Denied, NotFound

def test_permitted_name(relay_server):
    assert relay_server.backend.publish("board.1", 1).offset == 1

def test_other_name(relay_server):
    with pytest.raises(Denied):
        relay_server.backend.publish("news", 1)

def test_user_outside_the_names(relay_server):
    with pytest.raises(Denied):
        relay_server.backend.log_out("bob")

def test_role(relay_server):
    with pytest.raises(Denied):
        relay_server.backend.request("session.list")

def test_async_backend(relay_server):
    with pytest.raises(Denied):
        asyncio.run(relay_server.async_backend.publish("news", 1))

def test_admin_backend(relay_server):
    assert relay_server.admin_backend.request("session.list")["sessions"] == []

def test_migration_is_not_denied(relay_server):
    with pytest.raises(NotFound):
        relay_server.migrate_room("race.1")
"""
ENDLESS_PLUGIN = """
from zope.interface import implementer
from relay.app import Context
from relay.interfaces import IRelayPlugin

class Home:
    async def wait(self, ctx: Context) -> None:
        print("the handler has begun", flush=True)
        await ctx.sleep(600)

@implementer(IRelayPlugin)
class Plugin:
    name = "endless"

    def routes(self):
        return [Home()]

    def stop(self):
        print("the plugin has stopped", flush=True)
"""
WAIT_S = 60


class ServerCase(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(tempfile.mkdtemp(prefix="relay-application-"))
        self.addCleanup(shutil.rmtree, self.directory)
        self.config = self.directory / "relay.yaml"
        self.config.write_text(CONFIG)


class RelayServerTests(ServerCase):
    def test_unknown_key_name_is_refused(self):
        self.config.write_text(CONFIG + KEYS)
        error = self.assertRaises(errors.ConfigError, RelayServer, config=self.config, key_name="backend")
        self.assertIn("no key called 'backend'; it has shop", str(error))

    def test_application_file_applies_without_its_ports_and_paths(self):
        """The file's permissions apply, but not its ports, paths or key, nor the developer's variables."""

        async def subscribe(server):
            async with await connect(server.url, token=server.token("ann")) as client:
                await client.subscribe("user.ann")
                with self.assertRaises(errors.Denied):
                    await client.subscribe("user.bob")

        with mock.patch.dict(os.environ, RELAY_LIMITS__CONNECTIONS_MAX="invalid"):
            server = RelayServer(config=self.config)
        with server:
            asyncio.run(subscribe(server))
        self.assertEqual(os.listdir(self.directory), ["relay.yaml"])
        self.assertEqual((server.pid, server.directory.exists()), (None, False))

    def test_node_does_not_reach_the_servers_in_the_file(self):
        production = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        production.setblocking(False)
        address = f"127.0.0.1:{production.getsockname()[1]}"
        file = {
            "redis": {"address": f"redis://{address}"},
            "store": {"kind": "redis"},
            "channels": [{"pattern": "news", "history": {"kind": "redis"}}],
            "bridges": [{"kind": "postgres", "dsn": {"env": "UNSET_IN_TESTS"}}],
            "log": {"syslog": {"address": f"tcp://{address}"}},
        }
        self.config.write_text(json.dumps(file))
        with RelayServer(config=self.config) as server:
            self.assertEqual(server.backend.publish("news", 1).offset, 1)
        self.assertRaises(BlockingIOError, production.accept)

    def test_guests_of_a_site_without_logins_keep_their_permissions(self):
        async def publish(server):
            async with await connect(server.url) as guest:
                await guest.publish("news", 1)

        self.config.write_text("auth: {allow_anonymous: true}")
        with RelayServer(config=self.config) as server:
            asyncio.run(publish(server))

    def test_restart_and_log_on_failure(self):
        server = RelayServer({"channels": [{"pattern": "a", "history": {"kind": "durable"}}]})
        with self.assertRaises(ZeroDivisionError) as caught, server:
            offsets = [server.backend.publish("a", 1).offset]
            server.stop()
            self.assertRaises(errors.Unavailable, server.backend.publish, "a", 1)
            offsets.append(server.start().backend.publish("a", 1).offset)
            raise ZeroDivisionError
        self.assertEqual(offsets, [1, 2])
        self.assertIn("is running", caught.exception.__notes__[0])

    def test_running_call_does_not_get_the_node_killed(self):
        async def stop_during_call(server):
            async with await connect(server.url, token=server.token("ann")) as client:
                call = asyncio.ensure_future(client.call("home.wait", b"", timeout_s=WAIT_S))
                await asyncio.to_thread(wait_until, lambda: "the handler has begun" in server.log, "the handler")
                await asyncio.to_thread(server.stop)
                call.cancel()

        (self.directory / "endless.py").write_text(ENDLESS_PLUGIN)
        self.patch(sys, "path", [*sys.path, str(self.directory)])
        with RelayServer({"handlers": {"plugins": ["endless:Plugin"]}}) as server:
            asyncio.run(stop_during_call(server))
        self.assertIn("the plugin has stopped", server.log)

    def test_invalid_settings_suggest_a_fix(self):
        self.assertIn("did you mean limits", str(self.assertRaises(errors.ConfigError, RelayServer, {"limts": {}})))
        server = RelayServer({"limits": {"conections_max": 1}})
        self.assertIn("did you mean connections_max", str(self.assertRaises(StartupError, server.start)))
        self.assertFalse(server.directory.exists())

    def test_test_process_is_killed(self):
        """Even a node that does not respond is removed, with its files."""
        program = (
            "from relay.testing import RelayServer\n"
            "with RelayServer() as server: print(server.pid, server.directory, flush=True); input()"
        )
        with subprocess.Popen([sys.executable, "-c", program], stdin=-1, stdout=-1, text=True) as test:
            pid, directory = test.stdout.readline().split()
            os.kill(int(pid), signal.SIGSTOP)
            test.kill()
        wait_until(lambda: not is_running(pid) and not os.path.exists(directory), "the watchdog to clean up")


def is_running(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False


class PluginTests(ServerCase):
    def run_pytest(self, tests, *options):
        (self.directory / "test_app.py").write_text(tests)
        (self.directory / "pytest.ini").write_text("\n".join(["[pytest]", "relay_config = relay.yaml", *options]))
        return subprocess.run(
            [sys.executable, "-m", "pytest", "-p", "relay"],
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        ).stdout

    def test_fixture_has_the_rights_of_the_named_key(self):
        self.config.write_text(CONFIG + KEYS)
        self.assertIn(" 7 passed in ", self.run_pytest(KEY_TESTS, "relay_key_name = shop", "relay_scope = module"))

    def test_pytest_fixture_runs_node_and_shows_its_log(self):
        output = self.run_pytest(TESTS)
        for words in ("1 failed, 1 passed", "AssertionError: settings applied", "/live", "- relay log -", "is running"):
            self.assertIn(words, output)
        self.assertFalse(is_running(output.partition("\npid ")[2].split()[0]))
