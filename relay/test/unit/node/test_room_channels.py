"""Tests the warning about a room's channels that a later room of the same name inherits."""

import json

from relay.rooms import Room
from relay.test.support.scenarios.config_commands import CommandCase


class Race(Room):
    pattern = "race.*"


class InheritedChannelTests(CommandCase):
    def warnings(self, *rules, **permissions):
        site = {
            "rooms": {"classes": [f"{__name__}:Race"]},
            "auth": {"anonymous": {"permissions": permissions or {"subscribe": ["{room}.chat"]}}},
            "channels": rules,
        }
        report = json.loads(self.run_command("check", "--json", self.file(json.dumps(site))).stdout)
        self.assertTrue(report["valid"], report)
        return [note for note in report.get("notes", ()) if "outlasts its room" in note]

    def test_history(self):
        (warning,) = self.warnings({"pattern": "lobby", "history": {}}, {"pattern": "race.*.chat", "history": {}})
        self.assertIn("auth.anonymous.permissions: `{room}.chat` grants", warning)
        self.assertIn("channels[1]", warning)

    def test_last_value(self):
        self.assertEqual(len(self.warnings({"pattern": "race.**", "retained": True})), 1)

    def test_permission_history(self):
        self.assertEqual(len(self.warnings({"pattern": "log.**", "history": {}}, history=["log.{room}"])), 1)

    def test_placeholder_in_part_of_a_segment(self):
        self.assertEqual(len(self.warnings({"pattern": "race.1-chat", "history": {}}, subscribe=["{room}-chat"])), 1)

    def test_channels_of_other_names(self):
        self.assertEqual(self.warnings({"pattern": "user.**", "history": {}}), [])

    def test_earlier_rule_that_keeps_nothing(self):
        self.assertEqual(self.warnings({"pattern": "race.**"}, {"pattern": "**", "history": {}}), [])

    def test_permission_to_publish_reveals_nothing(self):
        self.assertEqual(self.warnings({"pattern": "**", "history": {}}, publish=["{room}.chat"]), [])
