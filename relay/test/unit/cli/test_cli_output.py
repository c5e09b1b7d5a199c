"""Tests for printing untrusted text to a terminal, including one that does not use UTF-8."""

from __future__ import annotations

import io
import json
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.admin_run import _print_reply
from relay.cli.client_run import _print_event
from relay.cli.exit_codes import show_error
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
