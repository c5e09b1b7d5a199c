"""The order of an outbox's rows while some wait, and the work that those cost.

The table and the source are real. The destinations are not, so that each can refuse rows when a test says so.
"""

import atexit
import functools
import json
import random
from collections import Counter

from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

from relay.backend import Outbox
from relay.bridges.brokers import postgres_source
from relay.bridges.brokers.interfaces import ConnectionParams, Destination, RowTargets
from relay.bridges.brokers.postgres_source import PostgresSource
from relay.config.bridges import Bridge, Source
from relay.core.outbox_progress import Delays
from relay.errors import Full, Unavailable
from relay.test.support.polling import until_twisted
from relay.test.support.servers.postgres_process import PostgresProcess

KINDS = {"publish": "channel", "enqueue": "queue", "push": "inbox", "log_out": "user"}
INSERT = "INSERT INTO relay_outbox (method, payload, partition) VALUES (%s, %s, %s)"


@functools.cache
def shared_database():
    database = PostgresProcess()
    atexit.register(database.close)
    return database.start()


class Destinations:
    """An executor for rows whose payload is a destination's name, a value and a realm."""

    def __init__(self):
        self.errors = {}
        self.delivered = []
        self.work = Counter()

    def realm_of(self, payload):
        return json.loads(payload)[2]

    def in_realm(self, realm):
        return self

    def parse(self, method, payload, key):
        self.work["read"] += 1
        name, value, realm = json.loads(payload)
        return [(Destination(KINDS[method], name), (value, realm))]

    def parse_urgent(self, method, payload, age_s, is_waiting):
        return self.parse(method, payload, "")

    def targets_of(self, commands):
        [(destination, _)] = commands
        return RowTargets(destination, (destination.name,) if destination.kind == "channel" else ())

    def start(self, commands):
        destination, (value, realm) = commands[0]
        self.work["tried"] += 1
        error = self.errors.get(destination.name if realm == "default" else (realm, destination.name))
        if error is None:
            self.delivered.append(value)
        return [error]


class WaitingTestCase(TestCase):
    def setUp(self):
        self.database = shared_database()
        self.connection = self.connect()
        Outbox(self.connection).create_table()
        self.addCleanup(self.connection.execute, "DROP TABLE relay_outbox")
        self.destinations = Destinations()
        self.errors = self.destinations.errors
        self.reports = []

        config = Source(name="app", topic="relay_outbox", poll_s=0.01, retry_s_min=0.01, retry_s_max=0.05, batch_max=20)
        bridge = Bridge(kind="postgres", dsn=self.database.dsn)
        params = ConnectionParams(reactor, bridge, "app", "node")
        self.source = PostgresSource(config, params, bridge, self.destinations, 1000, self.reports.append)
        self.source.startService()
        self.addCleanup(self.source.stopService)

    def connect(self):
        connection = self.database.connect()
        self.addCleanup(connection.close)
        return connection

    def write(self, method, name, value, partition=0, connection=None, realm="default"):
        (connection or self.connection).execute(INSERT, (method, json.dumps([name, value, realm]), partition))

    async def until(self, condition):
        await until_twisted(reactor, condition)

    async def expect(self, *values):
        """Wait until the source has tried every row so far, and compare what has been delivered."""
        await self.settle()
        await self.until(lambda: len(self.destinations.delivered) >= len(values))
        self.assertEqual(self.destinations.delivered, list(values))

    async def settle(self):
        while not await self.source.has_no_row_for(("default", "any job")):
            await deferLater(reactor, 0.01)


class OrderTests(WaitingTestCase):
    async def test_full_destination_holds_up_only_its_own_rows_in_partition_0(self):
        for method in ("enqueue", "push"):
            self.destinations.delivered.clear()
            self.errors["full"] = Full()
            with self.connection.transaction():
                self.write(method, "full", 1)
                self.write(method, "other", 2)
                self.write(method, "full", 3)
                self.write("publish", "news", 4)
            await self.expect(2, 4)
            self.errors.clear()
            await self.expect(2, 4, 1, 3)

    async def test_waiting_row_holds_up_no_other_realm(self):
        for error in (Full(), Unavailable()):
            for partition in (0, 7):
                self.destinations.delivered.clear()
                self.errors["acme", "jobs"] = error
                for value, realm in enumerate(("acme", "globex", "acme", "default")):
                    self.write("enqueue", "jobs", value, partition, realm=realm)
                    await self.settle()
                await self.expect(1, 3)
                self.errors.clear()
                await self.expect(1, 3, 0, 2)

    async def test_new_row_does_not_overtake_those_for_its_destination(self):
        self.errors["ann"] = Full()
        self.write("push", "ann", 1)
        await self.expect()
        self.errors.clear()
        self.write("push", "ann", 2)
        await self.expect(1, 2)

    async def test_other_failure_holds_up_all_of_partition_0(self):
        self.errors["jobs"] = Unavailable()
        self.write("enqueue", "jobs", 1)
        self.write("publish", "news", 2)
        await self.expect()
        self.errors.clear()
        await self.expect(1, 2)

    async def test_full_queue_holds_up_all_of_another_partition(self):
        self.errors["jobs"] = Full()
        self.write("enqueue", "jobs", 1, partition=7)
        self.write("publish", "news", 2, partition=7)
        self.write("publish", "news", 3, partition=8)
        await self.expect(3)
        self.errors.clear()
        await self.expect(3, 1, 2)

    async def test_row_that_commits_among_waiting_ones_is_sent_before_the_rest_of_its_transaction(self):
        self.errors["jobs"] = Full()
        slow = self.connect()
        with slow.transaction():
            self.write("log_out", "ann", "logout", connection=slow)
            self.write("enqueue", "jobs", "job")
            await self.expect()
            self.write("publish", "news", "secret", partition=1, connection=slow)
        await self.expect("logout", "secret")

    async def test_waiting_row_that_an_operator_deletes_holds_up_nothing(self):
        self.errors["jobs"] = Full()
        self.write("enqueue", "jobs", 1, partition=7)
        self.write("publish", "news", 2, partition=7)
        await self.expect()
        self.connection.execute("DELETE FROM relay_outbox WHERE method = 'enqueue'")
        await self.expect(2)

    async def test_random_failures_lose_and_reorder_nothing(self):
        choices = random.Random(1)
        names = {"a": "enqueue", "b": "enqueue", "c": "push", "d": "publish"}
        written = []
        for _ in range(40):
            self.errors.clear()
            self.errors |= {name: choices.choice([Full(), Full(), Unavailable(), None, None]) for name in names}
            with self.connection.transaction():
                for name in choices.choices(list(names), k=choices.randrange(30)):
                    partition = choices.choice([0, 0, 1, 2, 3])
                    written.append([partition or name, len(written)])
                    self.write(names[name], name, written[-1], partition)
            await self.settle()

        self.errors.clear()
        await self.until(lambda: not self.connection.execute("SELECT FROM relay_outbox").rowcount)
        by_lane = functools.partial(sorted, key=lambda value: str(value[0]))
        self.assertEqual(by_lane(self.destinations.delivered), by_lane(written))


class RevocationOrderTests(WaitingTestCase):
    async def test_logout_keeps_its_place_among_the_rows_of_all_partitions(self):
        with self.connection.transaction():
            self.write("publish", "news", "before", partition=1)
            self.write("log_out", "ann", "logout")
            self.write("publish", "news", "after", partition=1)
        await self.expect("before", "logout", "after")

    async def test_logout_does_not_wait_behind_a_waiting_row(self):
        self.errors["news"] = Unavailable()
        self.write("publish", "news", "waits")
        self.write("log_out", "ann", "logout")
        await self.expect("logout")

    async def test_waiting_logout_holds_up_only_the_rest_of_its_transaction(self):
        self.errors["ann"] = Unavailable()
        with self.connection.transaction():
            self.write("log_out", "ann", "logout")
            with self.connection.transaction():  # A savepoint has a transaction ID of its own.
                self.write("publish", "secrets", "secret")
        self.write("publish", "news", "unrelated")
        await self.expect("unrelated")
        self.errors.clear()
        await self.expect("unrelated", "logout", "secret")


class ReportTests(WaitingTestCase):
    async def test_channels_are_reported_while_their_rows_wait(self):
        self.errors["jobs"] = Full()
        self.write("enqueue", "jobs", 1, partition=7)
        self.write("publish", "news", 2, partition=7)
        await self.until(lambda: self.reports[-1:] == [{"default": Delays(channels=frozenset({"news"}))}])
        self.errors.clear()
        await self.until(lambda: self.reports[-1] == {})

    async def test_recent_row_is_no_problem(self):
        self.patch(postgres_source, "OLD_ROW_S", 3600)
        self.errors["ann"] = Full()
        self.write("push", "ann", 1)
        await self.expect()
        self.assertEqual(list(self.source.problems()), [])

    async def test_old_row_is_a_problem_that_names_its_destination_only_to_operators(self):
        self.errors["ann"] = Full()
        self.connection.execute("ALTER TABLE relay_outbox ALTER created_at SET DEFAULT now() - interval '1 hour'")
        self.write("push", "ann", 1)
        await self.expect()

        [problem] = self.source.problems()
        self.assertIn("the user 'ann'", problem.message)
        self.assertIn("consume $inbox", problem.message)
        self.assertNotIn("ann", problem.describe_publicly()["message"])
        self.errors.clear()
        await self.expect(1)
        self.assertEqual(list(self.source.problems()), [])


class WorkTests(WaitingTestCase):
    async def test_waiting_rows_are_neither_read_nor_tried_again(self):
        """Half of the rows are in partition 0, and the others each in a partition of their own."""
        self.errors["jobs"] = Full()
        self.connection.execute("""
            INSERT INTO relay_outbox (method, payload, partition)
            SELECT 'enqueue', '["jobs", 0, "default"]', n * (n % 2) FROM generate_series(1, 100000) AS n
        """)
        await self.until(lambda: self.source.counts.waiting == 100_000)
        await self.expect()
        self.assertLess(self.destinations.work["tried"], 1000)

        self.destinations.work.clear()
        for number in range(3):
            self.write("publish", "news", number)
            await self.expect(*range(number + 1))
        # Each batch retries at most one row, and there are far fewer batches than this even on a slow machine.
        self.assertLess(max(self.destinations.work.values()), 1000)
