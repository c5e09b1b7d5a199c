"""Tests for what ``relay expose`` accepts before it connects."""

import json
import os
import tempfile
from pathlib import Path
from unittest import mock

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import tunnels_run
from relay.cli.token_file import TokenFile
from relay.cli.tunnels import expose
from relay.cli.tunnels_plan import read_plan
from relay.errors import ConfigError

SITE = {"kind": "http", "target": 3000, "name": "site"}


def plan_of(*arguments):
    return read_plan(expose.make_context("expose", list(arguments)).params)


class FileCase(SynchronousTestCase):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file = Path(directory.name, "tunnels.json")

    def read(self, flags=("--forever",), **contents):
        self.file.write_text(json.dumps(contents))
        return plan_of("--config", str(self.file), *flags)

    def assert_invalid(self, words, **contents):
        self.assertIn(words, str(self.assertRaises(ConfigError, self.read, **contents)))


class FileTests(FileCase):
    def test_receiving_needs_senders(self):
        self.assert_invalid("`from`", receive={"directory": "in"})

    def test_senders_must_be_named(self):
        for senders in ([], [""], ["ann", "**"]):
            self.assert_invalid("must name each user", receive={"directory": "in", "from": senders})

    def test_receiving_needs_forever(self):
        self.assert_invalid("--forever", flags=(), receive={"directory": "in", "from": ["ann"]})

    def test_empty_file_is_refused(self):
        self.assert_invalid("nothing to run")

    def test_repeated_name_is_refused(self):
        self.assert_invalid("tunnel site is listed more than once", expose=[SITE, SITE | {"target": 3001}])

    def test_repeated_name_is_accepted_without_forever(self):
        self.assertEqual(len(self.read(flags=(), expose=[SITE, SITE]).expose), 2)

    def test_invalid_address_of_a_forward_is_refused(self):
        self.assert_invalid("expected PORT", forward=[{"listen": "nowhere", "user": "bob", "name": "ssh"}])

    def test_invalid_allowed_target_is_refused(self):
        self.assert_invalid("expected PORT", allow=["nowhere"])

    def test_host_that_cannot_be_looked_up_is_refused(self):
        address = "nas..invalid:53"
        self.assert_invalid("not a valid host name", forward=[{"listen": address, "user": "bob", "name": "ssh"}])
        self.assert_invalid("not a valid host name", expose=[{"kind": "udp", "target": address}])
        self.assert_invalid("not a valid host name", allow=[address])


class PasswordTests(FileCase):
    def assert_usage_error(self, words, arguments, **variables):
        self.patch(tunnels_run, "run_expose", lambda options: 0)
        result = CliRunner(env=variables).invoke(expose, arguments)
        self.assertEqual(result.exit_code, 2)
        self.assertIn(words, result.output)

    def test_flag(self):
        self.assertEqual(plan_of("http", "3000", "--http-password", "sesame").expose[0].password, "sesame")

    def test_password_of_the_login_is_not_the_tunnels(self):
        self.assertEqual(plan_of("http", "3000", "--password", "sesame").expose[0].password, "")

    def test_file_can_refer_to_a_variable(self):
        with mock.patch.dict(os.environ, SITE_PASSWORD="sesame"):
            plan = self.read(expose=[SITE | {"password": {"env": "SITE_PASSWORD"}}])
        self.assertEqual(plan.expose[0].password, "sesame")

    def test_missing_password_in_the_file_is_refused(self):
        for password in ("", None, {"env": "NO_SUCH_VARIABLE"}):
            self.assert_invalid("expose[0].password", expose=[SITE | {"password": password}])

    def test_empty_variable_is_refused(self):
        self.assert_usage_error("is empty", ["http", "3000"], RELAY_HTTP_PASSWORD="")

    def test_flag_beside_a_file_is_refused(self):
        self.assert_usage_error("its own password", ["--config", "tunnels.yaml", "--http-password", "sesame"])


class TokenFileTests(FileCase):
    def setUp(self):
        super().setUp()
        self.file.write_text("first\n")
        self.get_token = TokenFile(str(self.file))
        self.get_token.read()

    def token_file_for(self, *flags, **variables):
        with mock.patch.object(tunnels_run, "run_expose", return_value=0) as run_expose:
            CliRunner(env=variables).invoke(expose, ["tcp", "22", *flags])
        return run_expose.call_args.args[0]["token_file"]

    def test_token_on_the_command_line_overrides_the_variable(self):
        self.assertIsNone(self.token_file_for("--token", "mine", RELAY_TOKEN_FILE="token"))

    def test_variable_overrides_a_token_in_the_environment(self):
        self.assertEqual(self.token_file_for(RELAY_TOKEN="mine", RELAY_TOKEN_FILE="token"), "token")

    def test_file_is_read_again(self):
        self.file.write_text("second\n")
        self.assertEqual(self.get_token(), "second")

    def test_token_is_kept_while_the_file_is_rewritten(self):
        self.file.write_text("")
        self.assertEqual(self.get_token(), "first")
