"""Tests for ``relay session`` and ``relay token`` against a node that uses token authentication."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
from pathlib import Path

import jwt
from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.admin import group
from relay.cli.admin_run import format_table
from relay.cli.main import cli
from relay.core.auth.passwords import hash_password
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS

SECRET = "s" * 32
OTHER = "o" * 32
HONEST = """
import asyncio, sys
from relay.client.aio import connect
async def main():
    tokens = sys.argv[2:]
    async with await connect(sys.argv[1], token=lambda: tokens.pop(0)) as client:
        print(client.welcome.session, flush=True)
        async for event in client.subscribe("news"):
            print(event.value, client.welcome.session, flush=True)
asyncio.run(main())
"""
"""A client program that gets its tokens from a function, and so can renew them."""
RELAY = "import sys; from relay.cli.main import run; sys.exit(run(sys.argv[1:]))"


class OptionTests(SynchronousTestCase):
    def test_fields_become_options_with_help(self):
        """A field is renamed if its option would clash with the caller's own credentials."""
        text = " ".join(CliRunner().invoke(cli, ["session", "end", "--help"]).output.split())
        self.assertIn("session end [OPTIONS] [SESSION]", text)
        self.assertIn("--of-user TEXT Sessions of this user.", text)
        self.assertIn("--user TEXT User name.", text)
        self.assertIn("--everybody", text)

    def test_option_types_are_validated(self):
        command = group("queue", "").commands["requeue"]
        parameters = command.make_context("requeue", ["jobs", "--offsets", "5", "--offsets", "7"]).params
        self.assertEqual((parameters["the_queue"], parameters["offsets"]), ("jobs", (5, 7)))
        for words, message in (
            (("logger", "set", "relay", "--level", "loud"), "'critical', 'debug'"),
            (("user", "show"), "Missing argument 'USER'"),
            (("channel", "subscribe", "a"), "Missing option '--of-user'"),
        ):
            result = CliRunner().invoke(cli, ["admin", *words])
            self.assertIn(message, result.output.replace("\n", " "))

    def test_table_omits_empty_columns_and_escapes_names(self):
        rows = [
            {"user": "ann", "device": "", "started_at_ms": 0},
            {"user": "\x1b[2J", "device": "", "started_at_ms": 1000},
        ]
        self.assertEqual(format_table(rows), ["user         started", "ann", '"\\u001b[2J"  1970-01-01T00:00:01Z'])
        self.assertEqual(format_table([]), [])


class NodeCase(SynchronousTestCase):
    """Starts a node that has a token issuer and an operator account."""

    def setUp(self) -> None:
        password = hash_password("secret", bytes(16), 16, 1, 1).line()
        operator = {"name": "ops", "password_scrypt": password, "permissions": {"call": ["$admin.**"]}}
        issuer = {"name": "shop", "algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}
        self.node = NodeProcess({"auth": {"static": [operator], "jwt": [issuer]}})
        self.addCleanup(self.node.close)
        self.node.start()

    def relay(self, *words: str, status: int = 0) -> str:
        """Run a command, and return its standard output, or its standard error if it fails."""
        url = [] if words[:2] == ("token", "create") else ["--url", self.node.tcp]
        result = CliRunner().invoke(cli, [*words, *url])
        self.assertEqual(result.exit_code, status, result.output)
        return result.stderr if status else result.stdout

    def run_as_operator(self, *words: str) -> str:
        return self.relay(*words, "--user", "ops", "--password", "secret")

    def start_subscriber(self, token: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-c", RELAY, "sub", "news", "--url", self.node.tcp, "--token", token]
        client = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
        self.addCleanup(client.communicate)
        self.addCleanup(client.kill)
        assert client.stderr is not None
        self.assertIn("listening as ann", client.stderr.readline())
        return client


class CreateTests(SynchronousTestCase):
    def make_token(self, *options: str, **issuer: object) -> Result:
        file = Path(self.mktemp() + ".json")
        entry = {"name": "shop", "algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}
        file.write_text(json.dumps({"auth": {"jwt": [entry | issuer, {**entry, "name": "other", "secret": OTHER}]}}))
        return CliRunner().invoke(cli, ["token", "create", "ann", "--config", str(file), *options])

    def test_token_has_all_required_claims(self):
        options = ("--call", "$admin.**", "--call", "a", "--realm", "r")
        result = self.make_token(
            "--issuer", "shop", *options, audience="relay", user_claim="uid", issuer="https://shop"
        )
        claims = jwt.decode(result.output.strip(), jwt.Key.load(SECRET, "HS256"), audience="relay")
        del claims["jti"], claims["iat"], claims["exp"]
        self.assertEqual(
            claims,
            {
                "uid": "ann",
                "aud": "relay",
                "iss": "https://shop",
                "realm": "r",
                "permissions": {"call": ["$admin.**", "a"]},
            },
        )

    def test_errors_suggest_a_fix(self):
        for options, words in (
            ((), "one of shop, other is needed"),
            (("--issuer", "x"), "not 'x'"),
            (("--issuer", "shop", "--call", "**.a"), "** is not the last"),
        ):
            self.assertIn(words, str(self.make_token(*options).exception))


class ThiefTests(NodeCase):
    def test_revocation_names_its_realm(self):
        login = ["--url", self.node.tcp, "--user", "ops", "--password", "secret"]
        result = CliRunner().invoke(cli, ["token", "revoke", "t1", "--realm", "default", *login])
        self.assertIn("done in realm default", result.stderr)

    def test_refresh_that_finds_nobody_mentions_realms(self):
        login = ["--url", self.node.tcp, "--user", "ops", "--password", "secret"]
        result = CliRunner().invoke(cli, ["session", "refresh", "--of-user", "nobody", *login])
        self.assertIn("no session matched; for another realm, use --realm", result.stderr)

    def test_stolen_token_stays_revoked_after_restart(self):
        stolen, own = (
            jwt.encode({"sub": "ann", "jti": name, "exp": 2**32}, jwt.Key.load(SECRET, "HS256"))
            for name in ("t1", "t2")
        )
        thief = self.start_subscriber(stolen)
        listed = json.loads(self.run_as_operator("session", "list", "--of-user", "ann", "--json"))["sessions"]
        self.assertEqual([(row["token"], row["method"]) for row in listed], [("t1", "shop")])
        self.assertIn("ann   default  shop    t1", self.run_as_operator("session", "list"))
        self.assertEqual(self.run_as_operator("token", "revoke", "t1"), "sessions  1\n")
        self.assertIn("revoked", thief.communicate(timeout=30)[1])
        self.assertIn("ops (session", self.node.log)
        self.assertIn("the token was revoked", self.relay("pub", "news", "x", "--token", stolen, status=4))
        self.node.stop()
        self.node.start()
        self.assertIn("the token was revoked", self.relay("pub", "news", "x", "--token", stolen, status=4))
        self.relay("pub", "news", "x", "--token", own)
        self.assertIn("$admin.**", self.relay("session", "list", "--token", own, status=4))
        admin_token = self.relay(
            "token", "create", "eve", "--config", str(self.node.file), "--call", "$admin.session.list"
        )
        self.assertIn("eve", self.relay("session", "list", "--token", admin_token.strip()))


class LostSecretTests(NodeCase):
    """Follows ``docs/deployment/security.md``: honest clients keep their sessions, and the thief does not."""

    def test_replacing_secret_ends_old_sessions(self):
        tokens = [jwt.encode({"sub": "ann", "exp": 2**32}, jwt.Key.load(secret, "HS256")) for secret in (SECRET, OTHER)]
        command = [sys.executable, "-c", HONEST, self.node.tcp, *tokens]
        honest = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.addCleanup(honest.communicate)
        self.addCleanup(honest.kill)
        assert honest.stdout is not None
        session = honest.stdout.readline().strip()
        thief = self.start_subscriber(tokens[0])
        self.node.config["auth"]["jwt"][0] |= {"name": "shop-2", "secret": OTHER}
        self.node.config["auth"]["expiry_warning_s"] = 5
        self.node.write_config()
        self.node.signal(signal.SIGHUP)
        self.node.wait_until(lambda: "applied the changed configuration" in self.node.log)
        self.assertIn("expired", thief.communicate(timeout=30)[1])
        self.assertEqual(self.run_as_operator("session", "list", "--method", "shop"), "no sessions\n")
        listed = json.loads(self.run_as_operator("session", "list", "--method", "shop-2", "--json"))["sessions"]
        self.assertEqual([row["session"] for row in listed], [session])
        self.relay("pub", "news", "hi", "--token", tokens[1])
        self.assertEqual(honest.stdout.readline().split(), ["hi", session])
        self.relay("pub", "news", "x", "--token", tokens[0], status=4)
