"""Tests for the checks that keep an operator's command from doing more than was meant."""

import contextlib
import os
import pty
import sys

import click
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.confirmation import require_confirmation
from relay.cli.main import cli


class ConfirmationTests(SynchronousTestCase):
    def setUp(self):
        self.runs = []
        self.command = click.Command("purge", help="Remove everything.", callback=lambda: self.runs.append("purge"))
        require_confirmation(self.command)

    def run_on_terminal(self, *arguments, typed):
        keyboard, terminal = pty.openpty()
        self.addCleanup(os.close, keyboard)
        os.write(keyboard, typed)
        with open(terminal) as reader, open(os.dup(terminal), "w") as writer:
            self.patch(sys, "stdin", reader)
            with contextlib.redirect_stderr(writer), contextlib.redirect_stdout(writer):
                self.command.main(arguments, standalone_mode=False)

    def test_command_runs_when_confirmed(self):
        self.run_on_terminal(typed=b"y\n")
        self.assertEqual(self.runs, ["purge"])

    def test_default_answer_is_no(self):
        self.assertRaises(click.ClickException, self.run_on_terminal, typed=b"\n")
        self.assertEqual(self.runs, [])

    def test_option_skips_the_question(self):
        self.run_on_terminal("--yes", typed=b"n\n")
        self.assertEqual(self.runs, ["purge"])

    def test_nothing_is_asked_without_a_terminal(self):
        result = CliRunner().invoke(self.command, input="n\n")
        self.assertEqual((self.runs, result.output), (["purge"], ""))


class UserFilterTests(SynchronousTestCase):
    def test_user_with_token_points_to_the_filter(self):
        for command in ("session list", "session end", "token revoke"):
            options = ["--url", f"unix:{self.mktemp()}", "--token", "key", "--user", "ann"]
            result = CliRunner().invoke(cli, [*command.split(), *options])
            self.assertEqual(result.exit_code, 2)
            self.assertIn("use --of-user", result.stderr)
