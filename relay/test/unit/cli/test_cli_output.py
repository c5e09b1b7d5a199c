"""Tests for printing untrusted text to a terminal, including one that does not use UTF-8."""

from __future__ import annotations

import io
import json
import logging
import sys
from types import SimpleNamespace

from twisted.trial.unittest import SynchronousTestCase

from relay.cli import main, raft_locks_run, raft_run, terminal
from relay.cli.admin_run import _print_reply
from relay.cli.client_run import _print_event
from relay.cli.exit_codes import show_error
from relay.cli.output import LogOutput
from relay.client.events import Event
from relay.errors import Denied
from relay.wire import kinds
from relay.wire.message import Message

HOSTILE_TEXT = "\x1b[2Jgrüße\x9b31m\nroom.1  <bob>  forged"


class Screen(io.TextIOWrapper):
    """A fake terminal or pipe."""

    def __init__(self, encoding: str, terminal: bool) -> None:
        super().__init__(io.BytesIO(), encoding=encoding)
        self._terminal = terminal

    def isatty(self) -> bool:
        return self._terminal

    @property
    def text(self) -> str:
        self.flush()
        assert isinstance(self.buffer, io.BytesIO)
        return self.buffer.getvalue().decode(self.encoding)


class OutputTests(SynchronousTestCase):
    def printed(self, encoding: str, terminal: bool, as_json: bool = False) -> str:
        """Return the hostile text as ``relay subscribe`` prints it."""
        screen = Screen(encoding, terminal)
        self.patch(sys, "stdout", screen)
        message = Message(kinds.EVENT, "room.1", HOSTILE_TEXT.encode(), kinds.TEXT, fields={kinds.FROM_USER: "eve"})
        _print_event(Event(message), as_json)
        return screen.text

    def test_control_characters_are_escaped_on_terminal(self) -> None:
        line = "room.1  <eve>  \\x1b[2Jgrüße\\x9b31m\\nroom.1  <bob>  forged\n"
        self.assertEqual(self.printed("utf-8", True), line)
        self.assertEqual(self.printed("ascii", True), line.replace("ü", "\\xfc").replace("ß", "\\xdf"))

    def test_json_output_keeps_its_value(self) -> None:
        for encoding in ("utf-8", "latin-1"):
            output = self.printed(encoding, True, True)
            self.assertTrue(output.strip().isprintable())
            self.assertEqual(json.loads(output)["value"], HOSTILE_TEXT)

    def test_body_of_a_job_is_printed_as_json(self) -> None:
        screen = Screen("utf-8", terminal=True)
        self.patch(sys, "stdout", screen)
        _print_reply({"job": {"body": {"missing": 1, "\x1b[2J": 2}}})
        self.assertEqual(screen.text, 'body  {"missing": 1, "\\u001b[2J": 2}\n')

    def test_piped_text_is_unchanged(self) -> None:
        self.assertEqual(self.printed("utf-8", False), f"room.1  <eve>  {HOSTILE_TEXT}\n")

    def test_error_text_is_escaped(self) -> None:
        screen = Screen("utf-8", True)
        self.patch(sys, "stderr", screen)
        show_error(Denied(HOSTILE_TEXT), False)
        self.assertEqual(screen.text, "relay: denied: \\x1b[2Jgrüße\\x9b31m room.1 <bob> forged\n")


class TerminalTests(SynchronousTestCase):
    VALUE = "a\x9b\u202eb\nc"

    def use(self, terminal: bool = True, encoding: str = "utf-8", stream: str = "stdout") -> Screen:
        screen = Screen(encoding, terminal)
        self.patch(sys, stream, screen)
        return screen

    def test_changes_of_direction_are_escaped_but_emoji_are_not(self) -> None:
        screen = self.use()
        terminal.echo("\u202e\u2066\r\t👩\u200d💻")
        self.assertEqual(screen.text, "\\u202e\\u2066\\r\t👩\u200d💻\n")

    def test_block_of_text_keeps_only_its_line_feeds(self) -> None:
        screen = self.use()
        terminal.echo(self.VALUE, multiline=True)
        self.assertEqual(screen.text, "a\\x9b\\u202eb\nc\n")

    def test_json_keeps_its_value_in_any_encoding(self) -> None:
        for encoding in ("utf-8", "ascii"):
            screen = self.use(encoding=encoding)
            terminal.echo_json([self.VALUE, "ü💻"])
            self.assertTrue(screen.text.strip().isprintable())
            self.assertEqual(json.loads(screen.text), [self.VALUE, "ü💻"])

    def test_raw_value_is_escaped_on_a_terminal(self) -> None:
        screen = self.use()
        terminal.echo_bytes(b"\x1b[2J\x9b\n")
        self.assertEqual(screen.text, "\\x1b[2J\\x9b\n")

    def test_raw_value_is_exact_in_a_pipe(self) -> None:
        screen = self.use(terminal=False)
        terminal.echo_bytes(b"\x1b[2J\x9b")
        self.assertEqual(screen.buffer.getvalue(), b"\x1b[2J\x9b")

    def test_changed_key(self) -> None:
        screen = self.use()
        change = {"type": "put", "key": "k", "revision": 1, "value": self.VALUE}
        raft_run._print_result({"as_json": False}, change, raft_run._format_change(change))
        self.assertEqual(screen.text, "1\tput\tk\ta\\x9b\\u202eb\\nc\n")

    def test_leader_of_an_election(self) -> None:
        screen = self.use()
        self.patch(raft_locks_run, "_format_token", str)
        raft_locks_run._print_leader(SimpleNamespace(value=self.VALUE, token=7), {"name": "e", "as_json": False})
        self.assertEqual(screen.text, "e is led by a\\x9b\\u202eb\\nc, with the token 7\n")

    def test_usage_error(self) -> None:
        screen = self.use(stream="stderr")
        self.assertEqual(main.run(["completion", "bash", "\u202e"]), 2)
        self.assertIn("Usage: relay completion", screen.text)
        self.assertIn("(\\u202e)", screen.text)

    def test_warning_of_the_client(self) -> None:
        screen = self.use(stream="stderr")
        LogOutput().handle(logging.makeLogRecord({"msg": self.VALUE}))
        self.assertEqual(screen.text, "a\\x9b\\u202eb\\nc\n")
