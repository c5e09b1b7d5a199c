"""Tests that a handler that raises ``GeneratorExit`` or returns an invalid codec fails only its own call."""

from __future__ import annotations

from twisted.internet.defer import Deferred

from relay.app import Reply
from relay.errors import InternalError
from relay.test.support.fixtures.app import AppTestCase


class FailureTests(AppTestCase):
    def test_generator_exit_and_invalid_codec(self):
        gate = Deferred()

        class Handlers:
            def plain(self):
                raise GeneratorExit

            async def at_once(self):
                raise GeneratorExit

            async def later(self):
                await gate
                raise GeneratorExit

            def codec(self):
                return Reply(b"x", 999)

        self.app.add(Handlers())
        answers = [self.call(f"handlers.{name}") for name in ("plain", "at_once", "later", "codec")]
        gate.callback(None)
        self.assertEqual([type(answer.error) for answer in answers], [InternalError] * 4)
        self.flushLoggedErrors()
