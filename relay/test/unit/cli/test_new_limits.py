"""Tests what a session can hold with the limits that ``relay new`` writes."""

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.loader.load import load
from relay.test.support.fixtures.core import Core
from relay.test.support.neighbours.one_realm import generate_settings
from relay.wire import kinds


class SessionLimitTests(SynchronousTestCase):
    def test_throttled_subscriptions_hold_back_at_most_a_mebibyte(self):
        project = Path(self.mktemp())
        generate_settings(project)
        core = Core(Config(history=load(str(project / "relay.yaml"), {}).history))
        client = core.connect("eve")
        for room in ("room.1", "room.2", "room.3"):
            client.send(kinds.SUBSCRIBE, room, {"max_rate": 0.001, "latest": True})
            for number in range(60):
                client.send(kinds.PUBLISH, room, b"x" * 15_000, conflation_key=str(number))
        self.assertTrue(0 < client.connection.session.waiting_bytes <= 1 << 20)
