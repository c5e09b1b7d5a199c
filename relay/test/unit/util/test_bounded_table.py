"""Tests for ``relay.util.bounded_table``."""

from twisted.trial.unittest import SynchronousTestCase

from relay.util.bounded_table import BoundedTable


class FullTableTests(SynchronousTestCase):
    def setUp(self):
        self.table = BoundedTable(2)
        self.table["a"] = 1
        self.table["b"] = 2

    def assert_entries(self, **entries):
        self.assertEqual(list(self.table.items()), list(entries.items()))

    def test_new_key_evicts_the_oldest(self):
        self.table["c"] = 3
        self.assert_entries(b=2, c=3)

    def test_assigned_key_keeps_its_place(self):
        self.table["a"] = 3
        self.assert_entries(a=3, b=2)

    def test_put_newest_moves_a_key_to_the_end(self):
        self.table.put_newest("a", 3)
        self.assert_entries(b=2, a=3)

    def test_setdefault_evicts(self):
        self.table.setdefault("c", 3)
        self.assert_entries(b=2, c=3)

    def test_update_evicts(self):
        self.table.update(c=3, d=4)
        self.assert_entries(c=3, d=4)

    def test_lower_limit_applies_at_the_next_write(self):
        self.table.size_max = 1
        self.table["c"] = 3
        self.assert_entries(c=3)

    def test_remove_where_keeps_the_other_entries(self):
        self.table.remove_where(lambda value: value == 1)
        self.assert_entries(b=2)
