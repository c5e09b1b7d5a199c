"""Tests for the names of the ``relay`` commands: help sections, aliases, suggestions and ``token create``."""

from __future__ import annotations

import json
import re
from pathlib import Path

import jwt
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli import admin_run, client_run, queue_run
from relay.cli.main import COMMANDS, EVERYDAY_COMMANDS, SECTIONS, cli

SECRET = "a secret that is long enough for HS256"


def relay(*arguments):
    """Run a command in this process."""
    return CliRunner().invoke(cli, arguments, prog_name="relay")


def listed(*group):
    """Return the command names that a group's help lists."""
    option = "--help" if group else "--help-all"
    return re.findall(r"^  ([a-z][a-z-]*)  ", relay(*group, option).output, re.MULTILINE)


class HelpTests(SynchronousTestCase):
    def test_help_fits_on_a_screen_and_points_to_the_full_list(self):
        output = relay("--help").output
        self.assertLessEqual(len(output.splitlines()), 24)
        self.assertEqual(re.findall(r"^  ([a-z]+)  ", output, re.MULTILINE), list(EVERYDAY_COMMANDS))
        self.assertIn("`relay --help-all`", output)

    def test_commands_are_listed_by_section(self):
        output = relay("--help-all").output
        self.assertEqual(re.findall(r"^(\w[\w ]+):$", output, re.MULTILINE), list(SECTIONS))
        self.assertRegex(output, r"Send and receive messages:\n  publish +Publish .*\n  subscribe ")
        self.assertEqual(listed(), [*COMMANDS, "completion"])

    def test_queue_help_points_to_the_commands_for_single_jobs(self):
        self.assertIn("`relay admin queue`", relay("queue", "--help").output)

    def test_aliases_are_not_listed(self):
        for group, shown, hidden in (
            ((), {"run", "publish", "subscribe"}, {"start", "pub", "sub"}),
            (("queue",), {"dead-letters"}, {"dead"}),
            ((), {"last-values"}, {"retained"}),
        ):
            self.assertEqual(set(listed(*group)) & (shown | hidden), shown)

    def test_unknown_command_suggests_similar_ones(self):
        for typed, ending in (
            ("subscibe", "Did you mean 'subscribe'?"),
            ("subb", "Did you mean 'subscribe'?"),
            ("confg", "Did you mean 'config'?"),
            ("xyzzy", "No such command 'xyzzy'."),
        ):
            result = relay(typed)
            self.assertEqual(result.exit_code, 2)
            self.assertTrue(result.output.rstrip().endswith(ending), result.output)


class AliasTests(SynchronousTestCase):
    def test_aliases_run_the_same_command(self):
        runs = []
        for module in (client_run, queue_run):
            self.patch(module, "run", lambda name, options: runs.append((name, options)) or 0)
        for new, old in (
            ("publish c v --idempotency-key k", "pub c v --once k"),
            ("subscribe c --count 1", "sub c --count 1"),
            ("queue enqueue q v --idempotency-key k", "queue enqueue q v --once k"),
            ("queue dead-letters q --limit 3", "queue dead q --limit 3"),
            ("queue consume q --ack-timeout 5", "queue consume q --lease 5"),
        ):
            self.assertEqual([relay(*line.split()).exit_code for line in (new, old)], [0, 0])
            self.assertEqual(runs[-2], runs[-1])
        self.assertEqual([name for name, _ in runs[::2]], ["pub", "sub", "put", "dead", "consume"])
        self.assertEqual((runs[0][1]["once"], runs[4][1]["idempotency_key"]), ("k", "k"))

    def test_commands_with_the_manuals_terms_run_their_operations(self):
        runs = []
        self.patch(admin_run, "run", lambda operation, request, options: runs.append(operation.name) or 0)
        for operation, line in (
            ("node.refusals", "node rejections --search ann"),
            ("queue.workers", "admin queue consumers mail"),
            ("queue.forget", "admin queue purge-results mail --yes"),
            ("retained.list", "last-values list"),
            ("retained.list", "retained list"),
            ("retained.list", "admin last-values list"),
            ("retained.delete", "last-values delete --channel a --yes"),
        ):
            self.assertEqual((relay(*line.split()).exit_code, runs.pop()), (0, operation))


class TokenTests(SynchronousTestCase):
    def setUp(self):
        self.file = self.mktemp() + ".json"
        entry = {"name": "shop", "algorithms": ["HS256"], "secret": SECRET}
        Path(self.file).write_text(json.dumps({"auth": {"jwt": [entry]}}))

    def claims(self, line):
        """Return the lifetime and the other claims of the token that ``relay token LINE`` prints."""
        output = relay("token", *line.split(), "--config", self.file).output
        claims = jwt.decode(output.strip(), jwt.Key.load(SECRET, "HS256"))
        del claims["jti"]
        return claims.pop("exp") - int(claims.pop("iat")), claims

    def test_token_lasts_a_day_by_default(self):
        self.assertEqual(self.claims("create ann"), (86_400, {"sub": "ann"}))

    def test_options_set_lifetime_realm_and_permissions(self):
        self.assertEqual(
            self.claims("create ann --for 60 --issuer shop --realm r --publish a.* --publish b --call **"),
            (60, {"sub": "ann", "realm": "r", "permissions": {"publish": ["a.*", "b"], "call": ["**"]}}),
        )

    def test_invalid_pattern_error_names_option(self):
        result = relay("token", "create", "ann", "--call", "**.a", "--config", self.file)
        self.assertIn("--call **.a: ", str(result.exception))
