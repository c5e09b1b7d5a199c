"""Tests that ``format_log_message`` formats events as Twisted does."""

from twisted.logger import formatEvent
from twisted.logger._flatten import flattenEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.util.log_text import format_log_message
from relay.util.redaction import MASK

TEMPLATES = ("", "{a} {b!r} {c:>6.1f} {{}}", "{d[0]} {c.real}", "{f()} {a.upper()}", "{missing}", "{", b"{a}", None)


class MessageTests(SynchronousTestCase):
    def test_same_as_twisted(self):
        for template in TEMPLATES:
            event = {"log_format": template, "a": "text", "b": "it's", "c": 1.25, "d": [7], "f": lambda: "called"}
            self.assertEqual(format_log_message(event), formatEvent(event))

    def test_flattened_event_keeps_its_old_values(self):
        event = {"log_format": "{items}", "items": [1]}
        flattenEvent(event)
        event["items"].append(2)
        self.assertEqual(format_log_message(event), "[1]")

    def test_credentials_are_masked(self):
        for template in ("{url}", "{url.strip()}", b"{url}"):
            self.assertEqual(
                format_log_message({"log_format": template, "url": "redis://u:pw@db"}), f"redis://{MASK}@db"
            )
