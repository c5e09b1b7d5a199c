"""The outbox's lock, settings and batches, directly and through a real PgBouncer."""

import atexit
import functools
from contextlib import ExitStack, closing
from types import SimpleNamespace

import psycopg
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial.unittest import TestCase

from relay.backend import Outbox
from relay.bridges.brokers import postgres
from relay.bridges.brokers.interfaces import ConnectionParams, Destination, RowTargets
from relay.bridges.brokers.postgres import LOCK_CLASS, OutboxTable
from relay.bridges.brokers.postgres_source import PostgresSource
from relay.config.bridges import Bridge, Source
from relay.errors import Unavailable
from relay.test.support.polling import until_twisted, wait_until
from relay.test.support.servers.pgbouncer_process import PgBouncerProcess
from relay.test.support.servers.postgres_process import PostgresProcess

PAYLOAD_CHARS_MAX = 10_000
TRY_SESSION_LOCK = f"SELECT pg_try_advisory_lock({LOCK_CLASS}, 'relay_outbox'::regclass::oid::int)"
LOCKS_HELD_WHILE_POLLING = """
    SELECT pid FROM pg_locks JOIN pg_stat_activity USING (pid)
    WHERE locktype = 'advisory' AND state = 'idle in transaction' AND state_change < now() - interval '0.5 s'
"""
SESSION_STATE = """
    SELECT name FROM pg_settings WHERE source = 'session' AND name <> 'application_name'
    UNION ALL SELECT locktype FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()
    UNION ALL SELECT pg_listening_channels()
    UNION ALL SELECT name FROM pg_prepared_statements
"""


@functools.cache
def shared_servers():
    """Start a database, and a pooler whose clients all share one connection to it."""
    stack = ExitStack()
    atexit.register(stack.close)
    database = stack.enter_context(closing(PostgresProcess())).start()
    return database, stack.enter_context(closing(PgBouncerProcess(database, pool_size=1))).start()


class TableTestCase(TestCase):
    def setUp(self):
        self.database, self.pooler = shared_servers()
        self.connection = self.database.connect()
        self.addCleanup(self.connection.close)
        self.outbox = Outbox(self.connection)
        self.outbox.create_table()
        self.addCleanup(self.connection.execute, "DROP TABLE relay_outbox")

    async def open_table(self, server, timeout_s=30):
        source = Source(name="app", topic="relay_outbox", notify_channel="changed")
        bridge = Bridge(kind="postgres", dsn=server.dsn, timeout_s=timeout_s)
        table = OutboxTable(ConnectionParams(reactor, bridge, "app", "node"), bridge, source)
        self.addCleanup(lambda: Deferred.fromCoroutine(table.close()))
        await table.open()
        return table

    async def read(self, table):
        batch = await table.lock_and_read(None, 200, PAYLOAD_CHARS_MAX)
        return None if batch is None else batch.rows

    def take_session_lock(self):
        return self.connection.execute(TRY_SESSION_LOCK).fetchone()[0]


class PoolerTests(TableTestCase):
    async def test_nothing_stays_on_the_shared_connection(self):
        self.outbox.publish("news", 1)
        table = await self.open_table(self.pooler)
        await table.find_setup_problems()
        [row] = await self.read(table)
        await table.delete([row.id])
        await table.commit({}, keep_lock=False)

        with psycopg.connect(self.pooler.dsn, autocommit=True) as application:
            self.assertEqual(application.execute(SESSION_STATE).fetchall(), [])

    async def test_lock_of_a_session_keeps_a_batch_out(self):
        self.assertTrue(self.take_session_lock())
        self.assertIsNone(await self.read(await self.open_table(self.pooler)))

    async def test_batch_keeps_the_lock_of_a_session_out(self):
        await self.read(await self.open_table(self.pooler))
        self.assertFalse(self.take_session_lock())

    async def test_lock_is_kept_while_a_partly_executed_row_waits(self):
        config = Source(name="app", topic="relay_outbox", poll_s=1, retry_s_min=60, retry_s_max=60)
        bridge = Bridge(kind="postgres", dsn=self.pooler.dsn)
        outcomes = [None, Unavailable("later")]
        executor = SimpleNamespace(
            parse=lambda *row: outcomes,
            start=lambda commands: commands[:1],
            targets_of=lambda commands: RowTargets(Destination("channel", "news")),
        )
        executors = SimpleNamespace(realm_of=lambda payload: "default", in_realm=lambda realm: executor)
        params = ConnectionParams(reactor, bridge, "app", "node")
        source = PostgresSource(config, params, bridge, executors, PAYLOAD_CHARS_MAX, lambda delays: None)
        self.outbox.publish("news", 1)
        source.startService()
        self.addCleanup(source.stopService)

        await until_twisted(reactor, lambda: self.connection.execute(LOCKS_HELD_WHILE_POLLING).fetchall())

    async def test_server_releases_the_lock_of_a_node_that_hangs(self):
        await self.read(await self.open_table(self.pooler, timeout_s=1))
        wait_until(self.take_session_lock)


class PoolerModeTests(TableTestCase):
    def start_pooler(self, **settings):
        pooler = PgBouncerProcess(self.database, **settings)
        self.addCleanup(pooler.close)
        return pooler.start()

    async def assert_notification_ends_the_wait(self, pooler):
        table = await self.open_table(pooler)
        self.connection.execute("NOTIFY changed")
        await Deferred.fromCoroutine(table.wait_for_notification(60)).addTimeout(30, reactor)

    async def test_notification_arrives_in_session_mode(self):
        await self.assert_notification_ends_the_wait(self.start_pooler(mode="session"))

    async def test_notification_arrives_in_session_mode_with_a_single_server_connection(self):
        await self.assert_notification_ends_the_wait(self.start_pooler(mode="session", pool_size=1))

    async def test_alternating_server_connections_are_not_mistaken_for_a_session(self):
        pooler = self.start_pooler(pool_size=2, round_robin=True)
        with psycopg.connect(pooler.dsn) as first, psycopg.connect(pooler.dsn) as second:
            first.execute("SELECT")
            second.execute("SELECT")
        table = await self.open_table(pooler)
        self.assertFalse(table.can_listen)


class DirectTests(TableTestCase):
    async def test_reader_keeps_the_lock_between_batches(self):
        table = await self.open_table(self.database)
        await self.read(table)
        await table.commit({}, keep_lock=False)
        self.assertIsNone(await self.read(await self.open_table(self.database)))

    async def test_only_one_node_reads_a_table_that_has_been_replaced(self):
        table = await self.open_table(self.database)
        await self.read(table)
        await table.commit({}, keep_lock=False)
        with self.connection.transaction():
            self.connection.execute("DROP TABLE relay_outbox")
            self.outbox.create_table()

        self.assertEqual(await self.read(await self.open_table(self.database)), [])
        self.assertIsNone(await self.read(table))

    async def test_notification_ends_the_wait(self):
        table = await self.open_table(self.database)
        await self.read(table)
        await table.commit({}, keep_lock=False)
        self.connection.execute("NOTIFY changed")
        await Deferred.fromCoroutine(table.wait_for_notification(60)).addTimeout(30, reactor)

    async def test_batch_ends_with_the_row_that_fills_it(self):
        self.patch(postgres, "BATCH_BYTES_MAX", 5000)
        for _ in range(10):
            self.outbox.publish("news", "é" * 1000)
        self.assertEqual(len(await self.read(await self.open_table(self.database))), 3)

    async def test_row_that_is_larger_than_a_batch_is_read(self):
        self.patch(postgres, "BATCH_BYTES_MAX", 10)
        self.outbox.publish("news", "x" * 1000)
        self.assertEqual(len(await self.read(await self.open_table(self.database))), 1)
