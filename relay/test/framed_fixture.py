"""A core with one listener of a dialect whose frames begin with their length, and what holds for all of them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, ClassVar

from hypothesis import given
from hypothesis import strategies as st
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.dialects.framed import Framed
from relay.dialects.table import ROWS
from relay.errors import FrameTooLarge
from relay.test.core_fixture import Core, Guest
from relay.test.entrance_fixture import Door
from relay.test.fakes import WireTransport
from relay.test.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message


class FramedCase(SynchronousTestCase):
    """``native``: a client of relay's own protocol, the user ``eve``. ``logged``: the lines of the log."""

    protocol: ClassVar[str]

    def setUp(self) -> None:
        self.logged: list[str] = []
        globalLogPublisher.addObserver(self._log)  # type: ignore[arg-type]  # any function is one
        self.addCleanup(globalLogPublisher.removeObserver, self._log)  # type: ignore[arg-type]  # likewise
        self.use()

    def _log(self, event: dict[str, Any]) -> None:  # Any: as the logger has it
        self.logged.append(formatEvent(event))

    def options(self) -> dict[str, Any]:  # Any: of Listener
        """Of the listener, unless a test says otherwise."""
        return {}

    def use(self, *more: str, config: Config | None = None, **options: Any) -> None:  # Any: of Listener
        """A new core and listener, with ``more`` protocols."""
        self.core = Core(config)
        self.door = Door(self.protocol, *more, **self.options() | options)
        self.door.entrance.gate = self.core.gate
        self.door.entrance.wall = self.core.hub.wall
        self.native: Guest = self.core.guest("eve")

    def said(self, client: WireTransport, *data: bytes) -> bytes:
        """What has come after the client sent ``data``."""
        for each in data:
            client.feed(each)
        self.door.turn()
        return client.take()

    def pass_time(self, seconds: float) -> None:
        """For core and listener."""
        self.core.pass_time(seconds)
        self.door.pass_time(seconds)

    def provide(self, *procedures: str) -> None:
        """``native`` answers them."""
        for each in procedures:
            self.native.send(kinds.REGISTER, each)
        self.native.take()

    def reply(self, body: object = None, kind: int = kinds.REPLY, **more: Any) -> Message:  # Any: as Guest.send
        """Answer the one call that ``native`` has got, and return it."""
        (call,) = self.native.take(kinds.PULL)
        self.native.send(kind, "", body, seq=call.seq, **more)
        return call

    def session(self) -> str:
        """The id of the newest one."""
        return list(self.core.hub.sessions)[-1]

    def assert_logged(self, words: str) -> None:
        """A line of the log has them."""
        self.assertTrue(any(words in each for each in self.logged), self.logged)

    def assert_parses(self, conversation: Callable[[], Sequence[bytes]], too_large: bytes) -> None:
        """However the frames of ``conversation`` are cut they mean the same; injured, they cost their connection at
        most; a frame that begins with ``too_large`` is refused before it has come."""

        def meaning(chunks: Sequence[bytes]) -> tuple[list[Message], type]:
            make = ROWS[self.protocol].stream
            assert make is not None
            machine = make(self.door.entrance)
            assert isinstance(machine, Framed)
            machine.line = Silent()  # type: ignore[assignment]  # only written to
            found = list(machine.opened(None))  # type: ignore[arg-type]  # nothing is left for later
            for chunk in chunks:
                found += () if machine.failed else machine.receive(chunk)
            return found, type(machine.failed)

        data = b"".join(conversation())
        whole = meaning([data])
        self.assertEqual((bool(whole[0]), whole[1]), (True, type(None)))
        self.assertIs(meaning([too_large])[1], FrameTooLarge)

        @given(st.lists(st.integers(0, len(data))))
        @runs(100)
        def cut(places: list[int]) -> None:
            ends = sorted({0, *places, len(data)})
            self.assertEqual(meaning([data[start:end] for start, end in pairwise(ends)]), whole)

        @given(st.lists(st.tuples(st.integers(0, len(data) - 1), st.integers(0, 255)), min_size=1), st.binary())
        @runs(200)
        def injured(changes: list[tuple[int, int]], more: bytes) -> None:
            changed = bytearray(data)
            for place, byte in changes:
                changed[place] = byte
            client = self.door.connect()
            self.said(client, bytes(changed), more)
            client.lose()
            self.assertEqual(self.flushLoggedErrors(), [])

        cut()
        injured()


class Silent:
    """A line that leads nowhere."""

    def write(self, head: bytes, body: bytes = b"", key: str | None = None, flags: int = 0) -> None:
        """Nothing."""
