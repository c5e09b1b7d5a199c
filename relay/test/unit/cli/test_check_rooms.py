"""Tests that ``relay config check`` refuses the room classes with which a node would not start."""

import io
import json
import socket
import sys
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

from twisted.internet.error import CannotListenError
from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_check import examine
from relay.rooms import Room


class Arena(Room):
    pattern = "arena.*"


class SecondArena(Arena):
    pass


class Waiting(Room):
    pattern = "waiting.*"

    async def save(self):
        pass


class RoomCheckTests(SynchronousTestCase):
    def check(self, *names, **settings):
        self.patch(sys, "path", list(sys.path))
        file = Path(self.mktemp() + ".json")
        rooms = {"classes": [f"{__name__}:{name}" for name in names]}
        file.write_text(json.dumps({"listeners": [{"address": "127.0.0.1:0"}], "rooms": rooms, **settings}))
        return examine(str(file), {})

    def test_valid_room_leaves_a_note_a_note(self):
        errors, notes = self.check("Arena", direct={"ice_servers": ["turn:localhost"]})
        self.assertEqual(errors, [])
        self.assertIn("TURN needs credentials", "".join(notes))

    def test_each_invalid_class_is_reported(self):
        (waiting, missing), _ = self.check("Waiting", "Missing")
        self.assertIn("save must not wait", waiting)
        self.assertIn("has no 'Missing'", missing)

    def test_shared_pattern_is_reported(self):
        (error,), _ = self.check("Arena", "SecondArena")
        self.assertIn("two classes have the pattern arena.*", error)


class MissingDependencyTests(SynchronousTestCase):
    def check(self, source="print('welcome')\nimport racing_engine\n", **options):
        self.patch(sys, "path", list(sys.path))
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / "racing_game.py").write_text(source)
        file = directory / "relay.yaml"
        file.write_text("listeners: [{address: '127.0.0.1:0'}]\nrooms: {classes: ['racing_game:Race']}")
        self.addCleanup(self.flushLoggedErrors, ModuleNotFoundError, OSError, CannotListenError)
        with redirect_stdout(io.StringIO()) as self.stdout, redirect_stderr(io.StringIO()):
            return examine(str(file), {}, **options)

    def test_check_gives_only_a_note(self):
        errors, notes = self.check()
        self.assertEqual(errors, [])
        self.assertIn("racing_engine", "".join(notes))

    def test_check_for_a_restart_fails(self):
        (error,), _ = self.check(requires_rooms=True)
        self.assertIn("racing_engine", error)

    def check_with_port_in_use(self, source):
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        errors, _ = self.check(source.format(port=listener.getsockname()[1]), requires_rooms=True)
        return errors

    def test_port_that_the_running_game_holds_refuses_no_restart(self):
        source = "import socket\nsocket.create_server(('127.0.0.1', {port}))"
        self.assertEqual(self.check_with_port_in_use(source), [])

    def test_port_error_that_twisted_has_wrapped_refuses_no_restart(self):
        source = "from twisted.internet import tcp\ntcp.Port({port}, None, interface='127.0.0.1').startListening()"
        self.assertEqual(self.check_with_port_in_use(source), [])

    def test_missing_file_refuses_a_restart(self):
        (error,), _ = self.check("open('missing.map')", requires_rooms=True)
        self.assertIn("missing.map", error)

    def test_what_the_game_prints_is_not_part_of_the_report(self):
        self.check()
        self.assertEqual(self.stdout.getvalue(), "")
