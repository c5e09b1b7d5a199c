"""Tests for the defaults that the configuration reference shows."""

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.cli.config_docs import page


class DefaultTests(SynchronousTestCase):
    def default_cell(self, section, setting):
        table = page().partition(f"\n## {section}\n")[2].partition("\n## ")[0]
        [cell] = re.findall(rf"^\| \[?`{setting}`\S* \| (.*?) \|", table, re.MULTILINE)
        return cell

    def test_default_is_shown_as_a_file_would_have_it(self):
        self.assertEqual(self.default_cell("`auth.jwt[]`", "require_expiry"), "`true`")

    def test_default_has_its_unit(self):
        self.assertEqual(self.default_cell("`listeners[].wamp`", "testament_bytes_max"), "`16KiB`")

    def test_credential_has_no_permissions(self):
        self.assertEqual(self.default_cell("`auth.keys[]`", "permissions"), "none")

    def test_permissions_of_guests_are_not_set(self):
        self.assertEqual(self.default_cell("`auth.anonymous`", "permissions"), "not set")
