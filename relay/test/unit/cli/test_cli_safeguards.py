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

    def test_destructive_cluster_commands_ask(self):
        self.command = cli
        data = self.mktemp()
        os.mkdir(data)
        url = f"--url=unix:{data}/socket"
        for command in (f"raft delete key {url}", f"raft member remove 2 {url}", f"cluster recover {data}"):
            with self.assertRaisesRegex(click.ClickException, "nothing was changed"):
                self.run_on_terminal(*command.split(), typed=b"n\n")

    def test_question_names_the_node_to_remove(self):
        self.command = cli
        questions = []
        self.patch(click, "confirm", lambda question, err: questions.append(question))
        for command in ("raft member remove 27", "cluster remove --node 27"):
            self.assertRaises(click.ClickException, self.run_on_terminal, *command.split(), typed=b"")
            self.assertIn("Remove node 27 from the cluster", questions.pop())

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


class ConflictingOptionTests(SynchronousTestCase):
    def assert_rejected(self, command, message):
        result = CliRunner().invoke(cli, command)
        self.assertEqual(result.exit_code, 2)
        self.assertIn(message, result.stderr)

    def test_inbox_message_takes_no_second_name(self):
        command = f"queue enqueue news hi --to bob --name other --url unix:{self.mktemp()}"
        self.assert_rejected(command, "--name does not work with --to")

    def test_dump_takes_a_channel_or_a_queue(self):
        self.assert_rejected(f"store dump {self.mktemp()} --channel a --queue b", "either --channel or --queue")
