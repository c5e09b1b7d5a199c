"""Takes a configuration that relay generates or ships through a site's life.

Other tests write configurations of their own, which know the right options. Users run these files instead.
"""

import asyncio
import contextlib
import json
import re
import signal

from click.testing import CliRunner
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.cli.main import cli
from relay.client import connect
from relay.client.protocol.connection import CannotConnect
from relay.errors import Unauthenticated
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require
from relay.test.support.shipped.site import Node, Site, run

NOT_CONFIGURATIONS = re.compile(r"/(templates|node_modules|relay-data|\.\w+)/|(package(-lock)?|tsconfig|pyproject)\.")
SUFFIXES = (".yaml", ".yml", ".toml", ".json", ".xml", ".service")


class Coverage:
    """A decorator that records which shipped files or generators a module's tests run."""

    def __init__(self):
        self.files = set()

    def __call__(self, *names):
        self.files.update(names)
        return lambda test: test


def configuration_files(paths):
    """Return those of ``paths`` that may configure relay, relative to the repository."""
    names = {path.relative_to(ROOT).as_posix() for path in paths if path.suffix in SUFFIXES}
    return {name for name in names if not NOT_CONFIGURATIONS.search(name)}


class SiteCase(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        self.site = Site()
        self.addCleanup(self.site.close)

    def live(self, is_new=False):
        """Run the site. One that relay has set up for logins ``is_new``, and must have a budget and no warnings."""
        for node in self.site.nodes:
            self.assertEqual(node.read_config().user_budget is not None, is_new)
        first = self.site.nodes[0]
        report = json.loads(first.relay("config", "check", "--json", first.file.name))
        if is_new:
            notes = report.get("notes", ())
            self.assertEqual([note for note in notes if "reachable from this machine only" not in note], [])

        self.site.on_all_nodes(Node.keep_to_loopback)
        self.site.on_all_nodes(Node.start)
        self.log_in()
        key = self.add_key_and_reload(first)
        has_api = first.port_of("http") is not None
        if has_api:
            self.request(first, key, "enqueue", queue="chores", text="survive the restart")
        self.back_up(first)

        for node in self.site.nodes:
            self.override_a_setting(node)
        self.assertEqual(set(self.site.on_all_nodes(Node.stop)), {0})
        self.site.on_all_nodes(Node.start)
        self.log_in()
        if has_api:
            self.assertEqual(len(self.request(first, key, "queue.jobs", queue="chores")["jobs"]), 1)
            settings = self.request(first, key, "node.config")["settings"]
            self.assertIn(("auth.pending_max", "77"), [(each["path"], each["value"]) for each in settings])
        for node in self.site.nodes:
            self.assertNotIn("Traceback", node.log)

    def command(self, node, *arguments):
        """Run a command in this process, which is faster. It must not import the site's plugins."""
        with contextlib.chdir(node.folder):
            result = CliRunner(env=node.variables).invoke(cli, arguments, catch_exceptions=False, standalone_mode=False)
        self.assertFalse(result.return_value, result.output)
        return result.stdout

    def request(self, node, key, operation, **arguments):
        with Backend(f"http://127.0.0.1:{node.port_of('http')}", api_key=key, timeout_s=60) as backend:
            return backend.request(operation, **arguments)

    def log_in(self):
        """The user ann gets in on every node. If she needs a credential, a wrong one is refused, as is a guest."""

        async def user_of(node, **login):
            async with await connect(node.url, **login) as client:
                return client.welcome.user

        first = self.site.nodes[0]
        credential = {}
        if self.site.password:
            credential["password"] = self.site.password
        elif first.read_config().auth.jwt:
            credential["token"] = self.command(first, "token", "create", "ann", f"--config={first.file}").strip()

        for node in self.site.nodes:
            self.assertEqual(asyncio.run(user_of(node, user="ann", **credential)), "ann")
        # A webhook gets the logins that nothing else has accepted, and the application behind it is not running.
        refusal = CannotConnect if first.read_config().auth.http else Unauthenticated
        for kind, value in credential.items():
            self.assertRaises(refusal, asyncio.run, user_of(first, user="ann", **{kind: value[:-4] + "AAAA"}))
            self.assertRaises(refusal, asyncio.run, user_of(first, user="ann"))

    def add_key_and_reload(self, node):
        before = node.read_config()
        key = self.command(node, "key", "api", "night", "--role=admin", f"--add-to={node.file}").split()[0]
        after = node.read_config()
        self.assertEqual(replace(after, api=replace(after.api, keys=after.api.keys[:-1])), before)

        node.send(signal.SIGHUP)
        node.wait_until(lambda: "applied the changed configuration: api.keys" in node.log)
        self.assertNotIn("restart the node", node.log)
        return key

    def back_up(self, node):
        config = node.read_config()
        backup = node.folder / "backup"
        if config.store.kind == "redis":
            password = {"REDISCLI_AUTH": str(config.redis.password)} if config.redis.password else {}
            program = self.site.redis.program.replace("redis-server", "redis-cli")
            run([program, "-p", str(self.site.redis.port), "--rdb", backup], node.folder, password)
        elif config.cluster is not None:
            login = [f"--token={self.site.operator_key}"] if self.site.operator_key else []
            node.relay("cluster", "backup", str(backup), f"--url=tcp://127.0.0.1:{node.port_of('relay')}", *login)
        else:
            self.command(node, "store", "backup", f"--config={node.file}", str(backup))
        self.assertTrue(backup.stat().st_size)

    def override_a_setting(self, node):
        before = node.read_config()
        node.variables["RELAY_AUTH__PENDING_MAX"] = "77"
        self.assertEqual(node.read_config(), replace(before, auth=replace(before.auth, pending_max=77)))
