"""Tests that a YAML syntax error does not quote a plugin's secret, whatever its name."""

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config.loader.parsers import read_file
from relay.errors import ConfigError


class YamlErrorTests(SynchronousTestCase):
    def write(self, line):
        path = Path(self.mktemp() + ".yaml")
        path.write_text(f"plugin_settings:\n  shop:\n{line}\n")
        return str(path)

    def assert_hidden(self, line, cause):
        message = str(self.assertRaises(ConfigError, read_file, self.write(line)))
        self.assertNotIn("hunter2", message)
        self.assertRegex(message, f":3: .*{cause}")

    def test_tab_before_a_setting(self):
        self.assert_hidden("\t\tlicence: hunter2", "a tab")

    def test_tab_before_a_list_item(self):
        self.assert_hidden("\t\t- hunter2", "a tab")

    def test_alias(self):
        self.assert_hidden("    licence: *hunter2", "an alias")

    def test_tag(self):
        self.assert_hidden("    licence: !hunter2", "a tag")

    def test_tag_handle(self):
        self.assert_hidden("    licence: !hunter2!x", "a tag")

    def test_repeated_anchor(self):
        self.assert_hidden("    licences: [&hunter2 , &hunter2 ]", "an anchor")
