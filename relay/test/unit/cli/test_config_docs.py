"""Tests for the defaults that the configuration reference shows."""

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_docs import page
from relay.config.loader import schema
from relay.config.loader.versioned_defaults import NEWEST_VERSION, default_at


def settings_below(path=()):
    """Yield the path of every setting at every place where it can be written, with the class of its section."""
    section = schema.section(schema.at(path))
    for field in section.fields:
        setting = (*path, field.encode_name)
        yield setting, section.cls
        for inner in (setting, (*setting, 0)):
            shape = schema.at(inner)
            if shape is not None and schema.section(shape) is not None:
                yield from settings_below(inner)


class DefaultTests(SynchronousTestCase):
    def default_cell(self, section, setting):
        table = page().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
        [cell] = re.findall(rf"^\| \[?`{setting}`\S* \| (.*?) \|", table, re.MULTILINE)
        return cell

    def test_default_of_a_new_site_comes_first(self):
        self.assertEqual(self.default_cell("`auth.jwt[]`", "require_expiry"), "`true` (before version 1: `false`)")

    def test_both_defaults_have_their_units(self):
        cell = self.default_cell("`listeners[].wamp`", "testament_bytes_max")
        self.assertEqual(cell, "`16KiB` (before version 2: `1MiB`)")

    def test_permissions_of_a_new_site_are_empty(self):
        cell = self.default_cell("`auth.keys[]`", "permissions")
        self.assertEqual(cell, "`{}` (before version 1: everything but `bind`)")

    def test_permissions_that_no_version_changes_have_one_default(self):
        self.assertEqual(self.default_cell("`auth.anonymous`", "permissions"), "everything but `bind`")

    def test_section_has_the_same_defaults_wherever_it_occurs(self):
        """The page has one table for each class of section, which would otherwise be wrong for some of its places."""
        defaults_by_setting = {}
        for path, section_class in settings_below():
            defaults = [default_at(path, version) for version in range(NEWEST_VERSION + 1)]
            first_defaults = defaults_by_setting.setdefault((section_class, path[-1]), defaults)
            self.assertEqual(defaults, first_defaults, path)
