"""Tests for printing untrusted text to a terminal, including one that does not use UTF-8."""

from __future__ import annotations

import io
import json
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.client_run import _print_event
from relay.cli.exit_codes import show_error
from relay.client.events import Event
from relay.errors import Denied
from relay.wire import kinds
from relay.wire.message import Message

NASTY = "\x1b[2Jgrüße\x9b31m\nroom.1  <bob>  forged"


class Screen(io.TextIOWrapper):
    """A terminal, or a pipe."""

    def __init__(self, encoding: str, terminal: bool) -> None:
        super().__init__(io.BytesIO(), encoding=encoding)
        self._terminal = terminal

    def isatty(self) -> bool:
        """As said."""
        return self._terminal

    @property
    def text(self) -> str:
        """All that was written."""
        self.flush()
        assert isinstance(self.buffer, io.BytesIO)
        return self.buffer.getvalue().decode(self.encoding)


class OutputTests(SynchronousTestCase):
    """Events and errors."""

    def shown(self, encoding: str, terminal: bool, as_json: bool = False) -> str:
        """A message of somebody's, as ``relay sub`` prints it."""
        screen = Screen(encoding, terminal)
        self.patch(sys, "stdout", screen)
        message = Message(kinds.EVENT, "room.1", NASTY.encode(), kinds.TEXT, fields={kinds.FROM_USER: "eve"})
        _print_event(Event(message), as_json)
        return screen.text

    def test_control_characters_are_escaped_on_terminal(self) -> None:
        """Nothing moves the cursor, begins another line or ends the command."""
        line = "room.1  <eve>  \\x1b[2Jgrüße\\x9b31m\\nroom.1  <bob>  forged\n"
        self.assertEqual(self.shown("utf-8", True), line)
        self.assertEqual(self.shown("ascii", True), line.replace("ü", "\\xfc").replace("ß", "\\xdf"))

    def test_json_output_keeps_its_value(self) -> None:
        """An object stays the same object."""
        for encoding in ("utf-8", "latin-1"):
            said = self.shown(encoding, True, True)
            self.assertTrue(said.strip().isprintable())
            self.assertEqual(json.loads(said)["value"], NASTY)

    def test_piped_text_is_unchanged(self) -> None:
        """A program gets the text as it was sent."""
        self.assertEqual(self.shown("utf-8", False), f"room.1  <eve>  {NASTY}\n")

    def test_error_text_is_escaped(self) -> None:
        """So does the text of an error, which may be a provider's."""
        screen = Screen("utf-8", True)
        self.patch(sys, "stderr", screen)
        show_error(Denied(NASTY), False)
        self.assertEqual(screen.text, "relay: denied: \\x1b[2Jgrüße\\x9b31m room.1 <bob> forged\n")
