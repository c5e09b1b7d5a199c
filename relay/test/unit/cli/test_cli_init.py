"""Tests for the configurations that ``relay init`` and ``relay cluster init`` generate for each deployment."""

import re
import shlex
import subprocess
from pathlib import Path

import jwt
import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import init
from relay.cli.config_check import examine
from relay.cli.main import cli
from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader.load import load
from relay.core.auth.chain import allows_anonymous
from relay.test.support.requirements import require

HOSTS = ("--host", "10.0.0.1", "--host", "relay2.internal", "--host", "fd00::3")


class InitCase(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp()).resolve()
        self.directory.mkdir()
        self.file = self.directory / "relay.yaml"
        self.patch(init, "check_ports", lambda config: ())

    def init(self, *options):
        return CliRunner().invoke(cli, ["init", str(self.file), *options], catch_exceptions=False)

    def environments(self, *options):
        """Run ``relay init``, and return the variables in each node's printed command."""
        commands = re.findall(r"start node \d +(.*)relay run", self.init(*options).stdout)
        return [dict(word.split("=", 1) for word in shlex.split(command)) for command in commands]

    def assert_accepts_default_clients(self, file):
        accepted = [set(listener.protocols) for listener in load(str(file), {}).listeners]
        self.assertEqual(accepted, [set(listener.protocols) - {"grpc"} for listener in Config().listeners])


class StarterTests(InitCase):
    def test_operator_covers_all_realms(self):
        self.init()
        self.assertEqual([key.realm for key in load(str(self.file), {}).api.keys], ["default", "*"])

    def test_each_user_has_a_budget(self):
        result = self.init()
        self.assertIsNotNone(load(str(self.file), {}).user_budget)
        self.assertEqual(result.stderr, "")

    def test_users_may_do_only_what_the_demo_needs(self):
        self.init()
        channels = ("lobby", "user.{user}.**")
        expected = Permit(
            publish=channels,
            subscribe=channels,
            presence=("lobby",),
            call=("hello.*",),
            register=("hello.{user}",),
            enqueue=(),
        )
        self.assertEqual(load(str(self.file), {}).auth.jwt[0].permissions, expected)


class NewProjectTests(InitCase):
    def new(self, *options):
        return CliRunner().invoke(cli, ["new", str(self.directory), *options])

    def files(self):
        return {path: path.read_text("utf-8") for path in self.directory.rglob("*") if path.is_file()}

    def test_operator_covers_all_realms(self):
        self.new()
        realms = {key.name: key.realm for key in load(str(self.file), {}).api.keys}
        self.assertEqual(realms, {"backend": "default", "operator": "*"})

    def test_users_may_do_only_what_the_chat_needs(self):
        self.new()
        expected = Permit(
            publish=("lobby", "user.{user}.**"),
            subscribe=("chat", "lobby", "user.{user}.**"),
            presence=("chat", "lobby"),
            call=("chat.*", "wamp.session.get", "wamp.subscription.list_subscribers"),
            enqueue=(),
        )
        self.assertEqual(load(str(self.file), {}).auth.jwt[0].permissions, expected)

    def test_each_file_fits_on_a_screen(self):
        self.new()
        self.assertLessEqual(max(text.count("\n") for text in self.files().values()), 60)

    def test_secret_is_only_in_a_private_file(self):
        self.new()
        secret = str(load(str(self.file), {}).auth.jwt[0].secret)
        [path] = [path for path, text in self.files().items() if secret in text]
        self.assertEqual(path.parent.name, "relay-secrets")
        self.assertEqual(path.stat().st_mode & 0o777, 0o600)

    def test_secret_is_the_whole_content_of_its_file(self):
        self.new()
        [path] = self.directory.glob("relay-secrets/jwt-*")
        self.assertEqual(path.read_text(), load(str(self.file), {}).auth.jwt[0].secret)

    def test_nothing_is_written_if_a_file_is_in_the_way(self):
        (self.directory / "test_chat.py").write_text("mine")
        self.assertIn("test_chat.py already exists", str(self.new().exception))
        self.assertEqual(list(self.files().values()), ["mine"])

    def test_token_that_is_only_unmetered_is_refused(self):
        self.new()
        command = ["token", "create", "mailer", f"--config={self.file}", "--unmetered=**"]
        self.assertIn("allows nothing", str(CliRunner().invoke(cli, command).exception))
        self.assertEqual(CliRunner().invoke(cli, [*command, "--push=**"]).exit_code, 0)

    def create_link(self, *options):
        return CliRunner().invoke(cli, ["token", "create", "bob", f"--config={self.file}", "--link", *options])

    def test_link_has_the_address_of_the_pages_and_the_restricted_token(self):
        self.new()
        self.file.write_text(self.file.read_text().replace("tcp:8080", "tcp:9090"))
        page, _, token = self.create_link("--for=60").stdout.strip().partition("#token=")
        claims = jwt.decode(token, options={"verify_signature": False})
        self.assertEqual(page, "http://127.0.0.1:9090/")
        self.assertEqual((claims["sub"], claims["exp"] - int(claims["iat"])), ("bob", 60))

    def test_link_needs_a_listener_with_pages(self):
        self.init()
        self.assertIn("http.files", str(self.create_link().exception))

    def test_link_cannot_be_json(self):
        self.assertIn("use only one", self.create_link("--json").stderr)

    def test_existing_gitignore_is_kept(self):
        (self.directory / ".gitignore").write_text("mine")
        self.assertIn("add relay-data/", self.new().stderr)
        self.assertEqual((self.directory / ".gitignore").read_text(), "mine")


class SecretFileTests(InitCase):
    def test_each_file_is_a_whole_line_for_the_shell(self):
        subprocess.run([require("git"), "init", "--quiet"], cwd=self.directory, check=True)
        self.init(*HOSTS)
        files = self.directory.glob("relay-secrets/*-*")
        endings = {path.name.partition("-")[0]: path.read_text()[-1] for path in files}
        self.assertEqual(endings, {"jwt": "\n", "cluster": "\n"})


class DataDirectoryTests(InitCase):
    def setUp(self):
        super().setUp()
        subprocess.run([require("git"), "init", "--quiet"], cwd=self.directory, check=True)
        self.gitignore = self.directory / ".gitignore"

    def test_data_is_ignored(self):
        self.init()
        self.assertEqual(self.gitignore.read_text(), "relay-data/\n")

    def test_own_gitignore_is_kept_with_a_note(self):
        self.gitignore.write_text("mine")
        self.assertIn("add relay-data/", self.init().stderr)
        self.assertEqual(self.gitignore.read_text(), "mine")

    def test_no_note_if_data_is_ignored_already(self):
        self.gitignore.write_text("relay-data/\n")
        self.assertNotIn("relay-data", self.init().stderr)


class ProtocolTests(InitCase):
    def test_single_node(self):
        self.init()
        self.assert_accepts_default_clients(self.file)

    def test_cluster(self):
        self.init(*HOSTS)
        self.assert_accepts_default_clients(self.file)

    def test_redis(self):
        self.init("--redis", "redis://redis.example")
        self.assert_accepts_default_clients(self.file)

    def test_file_per_node(self):
        CliRunner().invoke(cli, ["cluster", "init", str(self.directory)])
        self.assert_accepts_default_clients(self.directory / "n2.yaml")


class SharedFileTests(InitCase):
    def test_each_node_listens_on_its_ip_address_if_that_is_known(self):
        clusters = [load(str(self.file), variables).cluster for variables in self.environments(*HOSTS)]
        self.assertEqual(
            {cluster.node: cluster.listen for cluster in clusters},
            {
                1: "tcp:7400:interface=10.0.0.1",
                2: "tcp:7400",
                3: r"tcp:7400:interface=fd00\:\:3",
            },
        )

    def test_histories_are_durable(self):
        self.init(*HOSTS)
        self.assertEqual({rule.history.kind for rule in load(str(self.file), {}).channels}, {"durable"})

    def test_every_node_passes_the_check(self):
        errors = [examine(str(self.file), variables)[0] for variables in self.environments(*HOSTS)]
        self.assertEqual(errors, [[], [], []])

    def test_local_nodes_have_their_own_data(self):
        directories = [load(str(self.file), variables).data for variables in self.environments("--nodes", "3")]
        self.assertEqual(directories, ["./relay-data/n1", "./relay-data/n2", "./relay-data/n3"])

    def test_local_nodes_have_their_own_ports(self):
        output = self.init("--nodes", "3").stdout
        self.assertEqual(re.findall(r"--port=(\S+)", output), ["web=8081", "stream=8001", "web=8082", "stream=8002"])

    def test_login_is_required(self):
        self.init("--nodes", "3")
        self.assertFalse(allows_anonymous(load(str(self.file), {}).auth))

    def test_cluster_secret_stays_out_of_git(self):
        self.patch(init, "_would_git_track", lambda path, is_directory=False: True)
        self.init(*HOSTS)
        self.assertNotIn(load(str(self.file), {}).cluster.secret, self.file.read_text())


class UsageTests(InitCase):
    def assert_refused(self, message, *options):
        result = self.init(*options)
        self.assertIn(message, result.stderr)
        self.assertEqual((result.exit_code, list(self.directory.iterdir())), (2, []))

    def test_two_deployments(self):
        self.assert_refused("give only one of", "--nodes", "3", "--redis", "redis://redis.example")

    def test_repeated_host(self):
        self.assert_refused("give each --host once", "--host", "a", "--host", "a")

    def test_host_with_port(self):
        self.assert_refused("without a port", "--host", "a:7400")


class FilePerNodeTests(InitCase):
    def test_scripts_can_append_other_sections(self):
        CliRunner().invoke(cli, ["cluster", "init", str(self.directory)])
        settings = yaml.safe_load((self.directory / "n1.yaml").read_text())
        self.assertEqual(list(settings), ["data", "listeners", "cluster"])

    def test_host_names_pass_the_check(self):
        CliRunner().invoke(cli, ["cluster", "init", str(self.directory), "--host", "relay.internal"])
        errors, _ = examine(str(self.directory / "n1.yaml"), {})
        self.assertEqual(errors, [])

    def test_localhost_stays_on_loopback(self):
        CliRunner().invoke(cli, ["cluster", "init", str(self.directory), "--host", "localhost"])
        self.assertEqual(load(str(self.directory / "n1.yaml"), {}).cluster.listen, "tcp:7401:interface=127.0.0.1")
