"""Takes every configuration that relay generates or ships through a site's life.

Other tests write configurations of their own, which know the right options. Users run these files instead.
"""

import asyncio
import contextlib
import json
import re
import signal
import subprocess
import sys
import urllib.request

from click.testing import CliRunner
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Backend
from relay.cli.main import cli
from relay.cli.new import TEMPLATES
from relay.client import connect
from relay.client.protocol.connection import CannotConnect
from relay.errors import Unauthenticated
from relay.test.support.paths import DEPLOY, EXAMPLES, PACKAGE, ROOT
from relay.test.support.requirements import require
from relay.test.support.shipped import recipes
from relay.test.support.shipped.site import Node, Site, run

OTHER_PROGRAMS_FILES = {
    "deploy/helm/relay/Chart.yaml",
    "deploy/monitoring/alerts.yaml",
    "deploy/monitoring/grafana.json",
    "deploy/monitoring/prometheus.yaml",
    "deploy/helm/relay/values.schema.json",
    "docs/examples/fleet/registry/pump-1.json",
    "docs/examples/fleet/registry/pump-2.json",
}
NOT_CONFIGURATIONS = re.compile(r"/(templates|node_modules|relay-data|\.\w+)/|(package(-lock)?|tsconfig|pyproject)\.")
covered_files = set()


def covers(*names):
    """Record which shipped files or generators a test runs."""
    covered_files.update(names)
    return lambda test: test


def example(*names, recipe=recipes.files, **options):
    """Return the test of an example, with one node for each file."""
    paths = [f"docs/examples/{name}" for name in names]

    @covers(*paths)
    def test(self):
        recipe(self.site, *paths, **options)
        self.live()

    return test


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


class GeneratedSiteTests(SiteCase):
    @covers("relay/cli/new.py")
    def test_new(self):
        recipes.new_project(self.site)
        self.live(is_new=True)

        # The node has pages of its own, which must not hide any of the project's.
        [node] = self.site.nodes
        for name in TEMPLATES:
            if name.startswith("public/"):
                url = f"http://127.0.0.1:{node.port_of('http')}/{name.removeprefix('public/')}"
                with urllib.request.urlopen(url, timeout=60) as response:
                    self.assertEqual(response.read(), (node.folder / name).read_bytes(), name)

    def test_tests_of_a_new_project_run_under_trial_and_pytest(self):
        """``test_packaging`` runs all of them with unittest."""
        recipes.new_project(self.site)
        name = "test_message_is_published_with_its_author"
        for command in (["twisted.trial", f"test_chat.ChatTests.{name}"], ["pytest", "-k", name]):
            output = run([sys.executable, "-m", *command], self.site.directory / "shop", {})
            self.assertRegex(output, "successes=1|1 passed")
            self.assertNotIn("Warning", output)

    @covers("relay/cli/init.py", "relay/cli/_config_generator.py")
    def test_init(self):
        recipes.init(self.site)
        self.live(is_new=True)

    def test_init_on_redis(self):
        recipes.init_on_redis(self.site)
        self.live(is_new=True)

    @covers("relay/cli/_demo/cluster.py")  # The demo's temporary file has the same sections.
    def test_init_of_local_nodes(self):
        recipes.init(self.site, "--nodes 3")
        self.live(is_new=True)

    def test_init_of_hosts(self):
        recipes.init(self.site, "--host relay1 --host relay2 --host relay3")
        self.live(is_new=True)

    @covers("relay/cli/raft_init.py")
    def test_cluster_init(self):
        recipes.cluster_init(self.site)
        self.live()


class DeploymentTests(SiteCase):
    @covers("deploy/systemd/relay.service")
    def test_systemd(self):
        recipes.systemd(self.site)
        self.live(is_new=True)

    @covers("deploy/systemd/relay-expose.service")
    def test_systemd_accepts_the_unit_for_tunnels(self):
        """``test_unattended`` runs the unit's command."""
        unit = self.site.directory / "relay-expose.service"
        text = (DEPLOY / "systemd" / unit.name).read_text()
        unit.write_text(text.replace("/opt/relay/bin/relay", sys.executable))
        result = subprocess.run([require("systemd-analyze"), "verify", unit], capture_output=True, text=True)
        complaints = [line for line in result.stderr.splitlines() if unit.name in line]
        self.assertEqual((result.returncode, complaints), (0, []))

    @covers("relay/cli/production/nodes.py")
    def test_production(self):
        recipes.production(self.site)
        self.live(is_new=True)

    @covers("deploy/docker/relay.yaml")
    def test_image(self):
        recipes.image(self.site)
        self.live(is_new=True)

    @covers("deploy/docker/compose.yaml")
    def test_compose(self):
        recipes.compose(self.site, "deploy/docker/compose.yaml")
        self.live(is_new=True)

    @covers("deploy/docker/compose.redis.yaml")
    def test_compose_on_redis(self):
        recipes.compose(self.site, "deploy/docker/compose.redis.yaml")
        self.live(is_new=True)

    @covers("deploy/docker/compose.cluster.yaml")
    def test_compose_cluster(self):
        recipes.compose(self.site, "deploy/docker/compose.cluster.yaml")
        self.live(is_new=True)

    @covers("deploy/helm/relay/values.yaml")
    def test_chart(self):
        recipes.chart(self.site, replicas=3)
        self.live(is_new=True)

    def test_chart_on_redis(self):
        recipes.chart(self.site, replicas=2, on_redis=True)
        self.live(is_new=True)

    def test_chart_with_one_pod(self):
        recipes.chart(self.site, replicas=1)
        self.live(is_new=True)


class ExampleTests(SiteCase):
    test_arena = example("arena/relay.yaml")
    test_call_log = example("call-log/relay.yaml")
    test_chat = example("chat/relay.yaml")
    test_cloud_logs = example("cloud-logs/relay.yaml")
    test_cluster = example("cluster/n1.yaml", "cluster/n2.yaml", "cluster/n3.yaml")
    test_django = example("django/relay.yaml")
    test_export = example("export/relay.yaml")
    test_fleet = example("fleet/relay.yaml", password="fleet-demo")
    test_greenhouse = example("greenhouse/relay.yaml")
    test_nat = example("nat.yaml")
    test_public_node = example("relay.yaml", password="correct horse")
    test_redis = example("redis/n1.yaml", "redis/n2.yaml", recipe=recipes.redis_example)
    test_wamp = example("wamp/relay.yaml")

    @covers("relay.yaml")
    def test_file_of_the_clone(self):
        recipes.files(self.site, "relay.yaml")
        self.live()


class CoverageTests(SynchronousTestCase):
    def test_every_shipped_file_and_generator_has_a_test(self):
        require("checkout")
        suffixes = (".yaml", ".yml", ".toml", ".json", ".xml", ".service")
        candidates = [*ROOT.glob("relay.*"), *DEPLOY.rglob("*"), *EXAMPLES.rglob("*")]
        paths = [path for path in candidates if path.suffix in suffixes]
        generator_call = re.compile(r"(node|project)_sections\(|def configure_nodes")
        paths += [path for path in PACKAGE.glob("cli/**/*.py") if generator_call.search(path.read_text("utf-8"))]
        names = {path.relative_to(ROOT).as_posix() for path in paths}
        shipped = {name for name in names if not NOT_CONFIGURATIONS.search(name)}
        self.assertEqual(shipped - OTHER_PROGRAMS_FILES, covered_files)
