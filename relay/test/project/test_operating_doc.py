"""Tests for the configuration and keys that ``relay init`` generates, as the deployment guides describe them."""

from __future__ import annotations

import errno
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.cli.config_check import examine
from relay.cli.main import cli
from relay.config.loader import load as config_load
from relay.errors import ConfigError
from relay.node.checks import preflight
from relay.test.support.paths import ROOT
from relay.test.support.requirements import require


class CopyCase(SynchronousTestCase):
    def setUp(self) -> None:
        require("checkout")
        self.folder = Path(tempfile.mkdtemp(prefix="relay-operating-"))
        self.addCleanup(shutil.rmtree, self.folder, True)


class InitTests(CopyCase):
    def test_init_writes_private_valid_configuration(self) -> None:
        runner = CliRunner()
        secrets = set()
        for name in ("one.yaml", "other.yaml"):
            file = self.folder / name
            result = runner.invoke(cli, ["init", str(file)])
            self.assertIn(f"relay token create ann --config={file}", result.stdout)
            self.assertEqual((examine(str(file), {})[0], file.stat().st_mode & 0o777), ([], 0o600))
            secrets.add(str(config_load.load(str(file), {}).auth.jwt[0].secret))
        self.assertEqual(len(secrets), 2)
        again = runner.invoke(cli, ["init", str(self.folder / "one.yaml")])
        self.assertIn("already exists", str(again.exception))

    def test_init_replaces_only_the_unmodified_sample(self):
        file = self.folder / "relay.yaml"
        sample = (ROOT / "relay.yaml").read_text("utf-8")
        file.write_text(f"{sample}workers: 2\n")
        self.assertIn("already exists", str(CliRunner().invoke(cli, ["init", str(file)]).exception))

        file.write_text(sample, newline="\r\n")
        self.assertIsNone(CliRunner().invoke(cli, ["init", str(file)]).exception, "is SAMPLE_SHA256 up to date?")
        self.assertNotIn(config_load.load(str(file), {}).auth.jwt[0].secret, file.read_text())

    def test_init_keeps_the_secret_out_of_git(self):
        def git(*arguments):
            return subprocess.check_output([require("git"), *arguments], cwd=self.folder, text=True)

        git("init", "--quiet")
        file = self.folder / "relay.yaml"
        CliRunner().invoke(cli, ["init", str(file)])
        git("add", "--all")

        staged = git("diff", "--cached")
        self.assertIn("algorithms: [HS256]", staged)
        self.assertNotIn(config_load.load(str(file), {}).auth.jwt[0].secret, staged)

    def test_sample_has_the_settings_of_a_node_without_a_file_but_the_newest_defaults(self):
        variables = {"RELAY_DEFAULTS_VERSION": "2", "RELAY_API__THIS_MACHINE": "publish"}
        self.assertEqual(config_load.load(str(ROOT / "relay.yaml"), {}), config_load.load(None, variables))

    def test_init_lets_wamp_clients_use_names_with_dots(self):
        file = self.folder / "relay.yaml"
        CliRunner().invoke(cli, ["init", str(file)])
        self.assertEqual({listener.wamp.uris for listener in config_load.load(str(file), {}).listeners}, {"verbatim"})

    def test_missing_file_error_names_init(self):
        error = self.assertRaises(ConfigError, config_load.load, str(self.folder / "relay.yaml"), {})
        self.assertIn("relay init", str(error))

    def test_init_writes_keys_and_origins(self) -> None:
        """The printed keys match the hashes in the file, and the ``origins`` line is valid once it is uncommented."""
        file = self.folder / "relay.yaml"
        printed = re.findall(r"relay_[\w-]{43}", CliRunner().invoke(cli, ["init", str(file)]).stdout)
        file.write_text(file.read_text().replace("# websocket:", "websocket:"))
        config = config_load.load(str(file), {})
        self.assertEqual(
            [(key.role, key.hash) for key in config.api.keys],
            [("publish", hash_of(printed[0])), ("admin", hash_of(printed[1]))],
        )
        self.assertEqual(config.listeners[0].websocket.origins, ("http://localhost:5173",))

    def test_init_keeps_the_default_ports(self) -> None:
        """If a port is in use, the file still has it, and a note says so."""
        in_use = OSError(errno.EADDRINUSE, "in use")
        self.patch(preflight, "_try_bind", lambda listener, port: in_use if port == 8080 else None)
        file = str(self.folder / "relay.yaml")
        result = CliRunner().invoke(cli, ["init", file])
        self.assertIn("port 8080 is in use by another program; to use free ones, add --port 8081", result.stderr)
        addresses = [listener.address for listener in config_load.load(file, {}).listeners]
        self.assertEqual(addresses, [listener.address for listener in config_load.load(None, {}).listeners])

    def test_token_has_only_requested_permission(self) -> None:
        file = str(self.folder / "relay.yaml")
        runner = CliRunner()
        runner.invoke(cli, ["init", file])
        result = runner.invoke(cli, ["token", "create", "ann", "--publish", "room.*", "--config", file])
        self.assertEqual(result.exit_code, 0, result.output)
        import jwt

        secret = str(config_load.load(file, {}).auth.jwt[0].secret)
        claims = jwt.decode(result.stdout.strip(), jwt.Key.load(secret, "HS256"))
        self.assertEqual((claims["sub"], claims["permissions"]), ("ann", {"publish": ["room.*"]}))
