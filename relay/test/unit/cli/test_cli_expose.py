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
SSH = {"kind": "tcp", "target": 22}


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

    def test_what_every_node_refuses_is_not_retried(self):
        self.assert_invalid("remove `port`", expose=[SITE | {"port": 20022}])
        self.assert_invalid("only http tunnels have", expose=[SSH | {"host": "nas"}])
        self.assert_invalid("expected a network", expose=[SSH | {"allow": [""]}])

    def test_invalid_name_is_explained(self):
        self.assert_invalid("expose[0]: name: expected small letters", expose=[SITE | {"name": "My_Home"}])

    def test_errors_name_the_file_and_the_entry(self):
        forward = {"listen": "abc", "user": "bob", "name": "ssh"}
        for flags in ((), ("--forever",)):
            self.assert_invalid(f"{self.file}: expose[1]", flags=flags, expose=[SITE, SSH | {"target": 99999}])
            self.assert_invalid(f"{self.file}: expose[0]", flags=flags, expose=[SSH | {"password": "sesame"}])
            self.assert_invalid(f"{self.file}: forward[0].listen", flags=flags, forward=[forward])


class EmptyRestrictionTests(FileCase):
    def test_empty_list_is_refused(self):
        for name in ("to", "allow"):
            self.assert_invalid(f"expose[0]: `{name}` is empty", flags=(), expose=[SSH | {name: []}])

    def test_key_without_a_value_is_refused(self):
        file = self.file.with_suffix(".yaml")
        file.write_text("expose:\n  - kind: tcp\n    target: 22\n    to:\n")
        error = self.assertRaises(ConfigError, plan_of, "--config", str(file))
        self.assertIn("expose[0]: Expected `array`", str(error))

    def test_empty_flag_is_refused(self):
        error = self.assertRaises(ConfigError, plan_of, "tcp", "22", "--to", "")
        self.assertIn("matches nobody", str(error))


class YamlFileTests(FileCase):
    def read_yaml(self, text):
        self.file = self.file.with_suffix(".yaml")
        self.file.write_text(text)
        return plan_of("--config", str(self.file), "--forever")

    def test_values_have_the_forms_of_the_configuration(self):
        typed = self.read_yaml(
            'expose: [{kind: HTTP, target: 80, health_s: 2m, bytes_per_s_max: 1KiB, weight: "2", deny: 10.0.0.0/8},\n'
            "         {kind: tcp, target: 22, to: office}]\n"
            "receive: {directory: in, from: office, size_max: 10MiB}\n"
        )
        plain = self.read_yaml(
            "expose: [{kind: http, target: 80, health_s: 120, bytes_per_s_max: 1024, weight: 2, deny: [10.0.0.0/8]},\n"
            "         {kind: tcp, target: 22, to: [office]}]\n"
            "receive: {directory: in, from: [office], size_max: 10485760}\n"
        )
        self.assertEqual(typed, plain)

    def test_text_that_looks_like_a_number_stays_text(self):
        (exposure,) = self.read_yaml('expose: [{kind: http, target: "80", name: "007", password: "1e3"}]').expose
        self.assertEqual((exposure.target, exposure.name, exposure.password), ("80", "007", "1e3"))

    def test_errors_name_the_line(self):
        start = "expose:\n  - kind: http\n    target: 80\n"
        for rest, words in (
            ("    weight: heavy", "4: expose[0]: Expected `int`"),
            ("    name: My_Home", "4: expose[0]: name: expected small letters"),
            ("    pasword: sesame", "4: expose[0]: Object contains unknown field `pasword`"),
            ("    password: {env: NO_SUCH_VARIABLE}", "4: expose[0].password"),
            ("  - {kind: tcp, target: 99999}", "4: expose[1]: expected PORT"),
            ("  - {kind: tcp, target: 22, to: []}", "4: expose[1]: `to` is empty"),
            ("forward:\n  - {listen: abc, user: bob, name: ssh}", "5: forward[0].listen"),
            ("receive:\n  directory: in\n  from: ann\n  size_max: 10 parsecs", "7: Expected `int | null`"),
        ):
            error = self.assertRaises(ConfigError, self.read_yaml, start + rest)
            self.assertIn(f"{self.file}:{words}", str(error))

    def test_file_that_is_a_list_is_refused(self):
        self.assertRaises(ConfigError, self.read_yaml, "- {kind: tcp, target: 22}")

    def test_networks_beside_users_are_refused(self):
        text = "expose: [{kind: tcp, target: 22, to: [ann], allow: [10.0.0.0/8]}]"
        error = self.assertRaises(ConfigError, self.read_yaml, text)
        self.assertIn(":1: expose[0]: `allow` has no effect beside `to`", str(error))


class UrlTests(SynchronousTestCase):
    def test_variable_takes_two_urls_with_a_space(self):
        urls = ("tcp://a.example.org:8000?key=SHA256:a", "tcp://b.example.org:8000?key=SHA256:b")
        with mock.patch.dict(os.environ, RELAY_URL=" ".join(urls)):
            self.assertEqual(expose.make_context("expose", []).params["urls"], urls)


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
