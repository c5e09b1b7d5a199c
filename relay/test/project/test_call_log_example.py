"""Runs ``docs/examples/call-log`` in a node with a fake clock."""

import json
import logging
import sys
from logging.handlers import BufferingHandler

import yaml

from relay.errors import BadBody
from relay.test.support.fixtures.in_process import InProcessCase
from relay.test.support.paths import EXAMPLES
from relay.test.support.requirements import require

EXAMPLE = EXAMPLES / "call-log"
DEADLINE_S = 5


class CallLogTests(InProcessCase):
    def setUp(self):
        require("checkout")
        self.patch(sys, "path", [str(EXAMPLE), *sys.path])
        self.patch(sys, "dont_write_bytecode", True)
        settings = yaml.safe_load((EXAMPLE / "relay.yaml").read_text("utf-8"))

        # An embedded node leaves the set-up of ``logging`` to its application.
        logger = logging.getLogger("calls")
        self.addCleanup(logger.setLevel, logger.level)
        logger.setLevel(settings["log"]["levels"]["calls"].upper())
        self.records = BufferingHandler(capacity=100)
        self.patch(logger, "handlers", [self.records])

        self.start(**settings, limits={"deadline_s_default": DEADLINE_S, "deadline_s_max": DEADLINE_S})
        self.client = self.connect_outside(user="ann")
        self.pass_time(1)

    def add(self, **arguments):
        self.wait(self.client.call("home.add", arguments))

    def logged_call(self):
        self.pass_time(0.1)
        [record] = self.records.buffer
        return json.loads(record.getMessage())

    def test_one_entry_has_the_request_and_the_reply(self):
        self.add(a=2, b=3)
        entry = self.logged_call()
        self.assertEqual((entry["name"], entry["user"]), ("home.add", "ann"))
        self.assertEqual((entry["body"], entry["reply"]["body"]), ({"a": 2, "b": 3}, 5))
        self.assertIn("took_us", entry)

    def test_refused_call_is_logged_without_its_password(self):
        self.assertRaises(BadBody, self.add, password="swordfish")
        entry = self.logged_call()
        self.assertEqual(entry["outcome"], "refused")
        self.assertNotIn("swordfish", str(entry))

    def test_logging_outlasts_the_deadline_of_a_trace(self):
        self.pass_time(2 * DEADLINE_S)
        self.add(a=2, b=3)
        self.assertEqual(self.logged_call()["name"], "home.add")
