"""Each option that restricts access takes effect in each mode of its command, or is refused.

``test_tunnel_restrictions`` shows that the fields of an ``Exposure`` keep strangers out.
"""

import asyncio
import json
import os
from pathlib import Path
from unittest import mock

import jwt
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import client, client_run, files, files_run, tokens, tunnels, tunnels_forever, tunnels_run
from relay.cli.main import cli
from relay.cli.tunnels_plan import read_plan
from relay.client.files.receiving import Incoming
from relay.errors import ConfigError

NETWORK = "192.0.2.0/24"
EXPOSE_RESTRICTIONS = {
    "--to": ("office", "to", ("office",)),
    "--from": (NETWORK, "allow", (NETWORK,)),
    "--not-from": (NETWORK, "deny", (NETWORK,)),
    "--path": ("/api", "path", "/api"),
    "--http-password": ("sesame", "password", "sesame"),
}
"""Each flag's argument, and the field of ``Exposure`` that it sets, with the value."""
EXPOSE_MODES = {
    "http 3000": "--from --not-from --path --http-password",
    "tcp 22": "--to --from --not-from",
    "udp 53": "--from --not-from",
    "tcp 22 --to office": "",
    "--config tunnels.json": "",
    "--allow 8080": "",
    "--config tunnels.json --allow 8080": "",
    "http 3000 --config tunnels.json": "--from --not-from --path",
    "tcp 22 --config tunnels.json": "--to --from --not-from",
}
"""The restrictions that apply in each mode. All others must be refused."""
REFUSED_BY_THE_NODE = {("--path", "tcp 22"), ("--path", "udp 53"), ("--path", "tcp 22 --config tunnels.json")}
"""Without ``--forever``, these are passed on."""

TUNNEL_OPTIONS = {
    "--name": "site",
    "--port": "20022",
    "--host": "a.example.org",
    "--host-header": "localhost",
    "--rewrite-responses": "",
    "--balance": "sticky",
    "--weight": "2",
    "--rate": "1000",
    "--proxy-protocol": "1",
    "--health": "5",
    "--health-path": "/up",
}
CLASSIFIED_OPTIONS = {
    tunnels.expose: (
        " ".join(EXPOSE_RESTRICTIONS),
        " ".join(TUNNEL_OPTIONS) + " --allow --config --forever --token-file --wait --drain --quiet",
    ),
    tunnels.forward: ("", "--wait --drain --quiet"),
    files.send: ("--to --to-device", "--name --store --always-store --keep --wait --patience --through-node"),
    files.receive: ("--from --size-max", "--yes --count --window --through-node"),
    client.push: ("--to-device", "--to --session --procedure --all --no-count --codec --meta"),
    client.call: ("--to-device", "--to --session --provider --stream --codec --meta"),
    tokens.create: (" ".join(["--for", *map(tokens._flag, tokens.ACTIONS)]), "--config --issuer --realm --link"),
}
"""For each command, the restrictions that this module tests, and the other options."""


def flags_of(command):
    return {option.opts[0] for option in command.params if option.opts[0].startswith("--")}


class ClassificationTests(SynchronousTestCase):
    def test_every_option_is_classified(self):
        """If a new option restricts access, test it here in each mode of its command."""
        connection_flags = flags_of(client.presence) - {"--of", "--count"}
        for command, (restrictions, others) in CLASSIFIED_OPTIONS.items():
            classified = {*restrictions.split(), *others.split()}
            self.assertEqual(flags_of(command) - connection_flags, classified - connection_flags, command.name)


class CommandCase(SynchronousTestCase):
    def setUp(self):
        directory = Path(self.mktemp())
        directory.mkdir()
        self.addCleanup(os.chdir, os.getcwd())
        os.chdir(directory)

    def invoke(self, line, **variables):
        return CliRunner(env=variables).invoke(cli, line.split())

    def assert_refused(self, line, words):
        result = self.invoke(line)
        self.assertEqual(result.exit_code, 2, line)
        self.assertIn(words, result.stderr)


class ExposeTests(CommandCase):
    def setUp(self):
        super().setUp()
        Path("tunnels.json").write_text(json.dumps({"expose": [{"kind": "tcp", "target": 80}]}))
        self.patch(tunnels_run, "run_expose", self.record_plan)
        self.patch(tunnels_forever, "run_forever", self.record_plan)

    def record_plan(self, options):
        self.plan = read_plan(options)
        return 0

    def outcome_of(self, flag, mode):
        argument, field, value = EXPOSE_RESTRICTIONS[flag]
        result = self.invoke(f"expose {mode} {flag} {argument}")
        if result.exit_code == 2 or isinstance(result.exception, ConfigError):
            return "refused"
        self.assertIsNone(result.exception)
        return "passed on" if any(getattr(each, field) == value for each in self.plan.expose) else "ignored"

    def test_each_restriction_applies_or_is_refused_in_each_mode(self):
        for mode, applying in EXPOSE_MODES.items():
            self.assertEqual(self.invoke(f"expose {mode} --forever").exit_code, 0, mode)
            for flag in EXPOSE_RESTRICTIONS.keys() - set(mode.split()):
                expected = "passed on" if flag in applying.split() else "refused"
                self.assertEqual(self.outcome_of(flag, f"{mode} --forever"), expected, (flag, mode))
                expected = "passed on" if (flag, mode) in REFUSED_BY_THE_NODE else expected
                self.assertEqual(self.outcome_of(flag, mode), expected, (flag, mode))

    def test_refusal_names_the_options(self):
        self.assert_refused(f"expose --config tunnels.json --to ann --from {NETWORK}", "--to, --from would have no")

    def test_other_option_without_a_tunnel_gets_a_warning(self):
        for flag, argument in TUNNEL_OPTIONS.items():
            result = self.invoke(f"expose --config tunnels.json {flag} {argument}")
            self.assertEqual(result.exit_code, 0)
            self.assertIn(f"warning: {flag} will have no effect", result.stderr)

    def test_password_beside_a_token_gets_a_warning(self):
        """An authentication hook may need both, even without a user."""
        for mode in EXPOSE_MODES:
            for login in ("--token mine", "--token-file token"):
                result = self.invoke(f"expose {mode} {login} --password sesame")
                self.assertEqual(result.exit_code, 0, mode)
                self.assertIn("use --http-password for visitors", result.stderr)

    def test_password_that_may_be_the_users_gets_a_warning(self):
        result = self.invoke("expose http 3000 --user ann --password sesame", RELAY_TOKEN="mine")
        self.assertEqual(result.exit_code, 0)
        self.assertIn("warning: --password is for the login", result.stderr)

    def test_password_that_is_evidently_for_the_login_is_accepted(self):
        for options, variables in (
            ("--user ann --password sesame", {}),
            ("--token mine", {"RELAY_PASSWORD": "sesame"}),
            ("--token mine --password sesame --http-password other", {}),
        ):
            result = self.invoke(f"expose http 3000 {options}", **variables)
            self.assertEqual((result.exit_code, result.stderr), (0, ""), options)


class TokenTests(CommandCase):
    def setUp(self):
        super().setUp()
        Path("relay.yaml").write_text(json.dumps({"auth": {"jwt": [{"algorithms": ["HS256"], "secret": "s" * 40}]}}))

    def claims_of(self, line):
        return jwt.decode(self.invoke(line).stdout.strip(), options={"verify_signature": False})

    def test_restrictions_apply(self):
        claims = self.claims_of("token create ann --for 60 --publish news")
        self.assertEqual(claims["exp"] - int(claims["iat"]), 60)
        self.assertEqual(claims["permissions"], {"publish": ["news"]})

    def test_restriction_before_the_subcommand_is_refused(self):
        for flag in CLASSIFIED_OPTIONS[tokens.create][0].split():
            self.assert_refused(f"token {flag} 60 create ann", "No such option")


class DeviceTests(CommandCase):
    def setUp(self):
        super().setUp()
        Path("notes").write_text("text")
        self.client = mock.AsyncMock()
        for module in (client_run, files_run):
            self.patch(module, "run_command", self.run_until_sending)

    def run_until_sending(self, command, options, **_):
        self.sent = self.client.push = self.client.call = mock.AsyncMock(side_effect=InterruptedError)
        with mock.patch.object(files_run, "send", self.sent), self.assertRaises(InterruptedError):
            asyncio.run(command(self.client, options | {"metadata": {}}))
        return 0

    def test_device_of_a_user_is_passed_on(self):
        for line in (
            "push alert 1 --to ann",
            "call ping --to ann",
            "send notes --to ann",
            "send notes --to ann --store",
        ):
            self.assertIsNone(self.invoke(f"{line} --to-device phone").exception, line)
            self.assertEqual(self.sent.call_args.kwargs["device"], "phone", line)

    def test_device_is_refused_where_others_would_get_the_message(self):
        for line in (
            "push alert 1 --all",
            "push alert 1 --procedure alarm",
            "call ping",
            "send notes --to ann --always-store",
        ):
            self.assert_refused(f"{line} --to-device phone", "--to-device")


class ReceiveTests(CommandCase):
    def accepts(self, options, incoming):
        inbox = files_run.Inbox(files.receive.make_context("receive", options.split()).params)
        return asyncio.run(inbox.accept(incoming))

    def test_restrictions_apply_in_each_mode(self):
        for mode in ("", "--yes", "--through-node"):
            for is_resumed in (False, True):
                options = f"{mode} --from ann --size-max 10"
                offers = [
                    Incoming(user, "a", size, is_resumed) for user, size in (("ann", 10), ("eve", 10), ("ann", 11))
                ]
                self.assertEqual([self.accepts(options, offer) for offer in offers], [True, False, False], mode)
