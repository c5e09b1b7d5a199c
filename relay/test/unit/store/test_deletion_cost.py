"""Tests that SQLite finds the rows to delete by their primary keys, and does not scan those that stay."""

from relay.interfaces.records import LastValue, QueuePut
from relay.test.support.fixtures.stores import InFile

KEPT = [str(number) for number in range(2000)]
DELETED = ["007", "room"]


class DeletionCostTests(InFile):
    now_ms = 1000

    def setUp(self):
        self.sqlite = self.store(users_max=len(KEPT))

    def keep_values(self, names, frame, expires_ms=0):
        values = [LastValue("r", name, frame, self.now_ms, expires_ms) for name in names]
        self.sqlite.last_values.keep(values, lambda error: None)

    def assert_deletes_without_a_scan(self, table, column):
        """Run the pending writes, which must leave only ``KEPT``, and delete in fewer steps than that has rows."""
        connection = self.sqlite.writer.connection
        statements = [""]
        steps = []
        connection.set_trace_callback(statements.append)
        connection.set_progress_handler(lambda: steps.append(statements[-1]), 1)
        self.sqlite.run_once()
        connection.set_progress_handler(None, 0)

        self.assertEqual({name for (name,) in connection.execute(f"SELECT {column} FROM {table}")}, set(KEPT))
        self.assertLess(sum(step.startswith(f"DELETE FROM {table}") for step in steps), len(KEPT))

    def test_expired_idempotency_keys(self):
        for keys, until_ms in ((KEPT, 9_000_000), (DELETED, 2000)):
            puts = [QueuePut("r", "jobs", b"x", self.now_ms, key=key, key_until_ms=until_ms) for key in keys]
            self.sqlite.queues.put(puts, lambda batch: None)
        self.sqlite.run_once()
        self.now_ms = 3000
        self.sqlite.tick()
        self.assert_deletes_without_a_scan("keys", "key")

    def test_cleared_last_values(self):
        self.keep_values(KEPT + DELETED, b"x")
        self.sqlite.run_once()
        self.keep_values(DELETED, b"")
        self.assert_deletes_without_a_scan("last_values", "channel")

    def test_expired_last_values_but_not_their_successors(self):
        self.keep_values(KEPT, b"x", expires_ms=9000)
        self.keep_values(DELETED, b"x", expires_ms=2000)
        self.sqlite.run_once()
        self.keep_values([*DELETED, KEPT[0]], b"", expires_ms=2000)
        self.assert_deletes_without_a_scan("last_values", "channel")

    def test_surplus_users(self):
        self.sqlite.presence.seen([("r", user, 1) for user in DELETED])
        self.sqlite.presence.seen([("r", user, 2) for user in KEPT])
        self.sqlite.tick()
        self.assert_deletes_without_a_scan("users", "user")
