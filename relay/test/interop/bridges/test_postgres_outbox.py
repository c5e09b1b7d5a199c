"""The transactional outbox, with a real PostgreSQL and real nodes."""

import asyncio
import atexit
import functools
import json
import os
import re
import signal
from contextlib import ExitStack, closing
from urllib.request import Request, urlopen

import asyncpg
import psycopg
import sqlalchemy
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox
from relay.client import connect
from relay.errors import ConfigError
from relay.test.support.polling import wait_until
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.orphans import add_forking_plugin, fork_children
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.testing import RelayServer

ORDERS = sqlalchemy.Table("orders", sqlalchemy.MetaData())
USERS = sqlalchemy.Table("users", sqlalchemy.MetaData())
CENTRIFUGO_TABLE = """
    CREATE TABLE chat_outbox (id bigserial PRIMARY KEY, method text, payload jsonb, partition integer DEFAULT 0)
"""


def create_node(postgres, *sources, **bridge):
    return RelayServer(
        {
            "bridges": [{"kind": "postgres", "dsn": postgres.dsn, "sources": list(sources), **bridge}],
            "channels": [{"pattern": "**", "history": {"kind": "durable"}}],
            "queues": [{"pattern": "small", "messages_max": 1}],
            "api": {"request_bytes_max": 100_000},
        }
    )


@functools.cache
def shared_servers():
    """Start the database and the node that all tests use."""
    stack = ExitStack()
    atexit.register(stack.close)
    postgres = PostgresProcess()
    stack.callback(postgres.close)
    with postgres.start().connect() as connection:
        Outbox(connection).create_table()
        connection.execute(CENTRIFUGO_TABLE)

    own = {"name": "app", "topic": "relay_outbox", "batch_max": 5, "retry_s_max": 0.2}
    centrifugo = {"name": "chat", "topic": "public.chat_outbox", "format": "centrifugo", "notify_channel": "changed"}
    return postgres, stack.enter_context(create_node(postgres, own, centrifugo))


def read_history(node, channel):
    reply = node.backend.request("channel.history", channel=channel)
    return [message["body"] for message in reply["messages"]]


class OutboxTestCase(SynchronousTestCase):
    table = "relay_outbox"

    def setUp(self):
        self.postgres, self.node = shared_servers()
        self.connection = self.postgres.connect()
        self.addCleanup(self.connection.close)
        self.outbox = Outbox(self.connection, self.table)

    def insert(self, method, payload):
        query = f"INSERT INTO {self.table} (method, payload) VALUES (%s, %s) RETURNING id"
        return self.connection.execute(query, (method, json.dumps(payload))).fetchone()[0]

    def wait_until_empty(self):
        query = f"SELECT id FROM {self.table}"
        wait_until(lambda: not self.connection.execute(query).fetchall(), lambda: self.node.log_tail, timeout_s=20)

    def final_history(self, channel):
        self.wait_until_empty()
        return read_history(self.node, channel)

    def assert_set_aside(self, method, payload, expected_reason):
        row_id = self.insert(method, payload)
        self.wait_until_empty()

        query = f"SELECT payload, reason FROM {self.table}_failed WHERE id = %s"
        [(stored_payload, reason)] = self.connection.execute(query, [row_id])
        self.assertEqual(json.loads(stored_payload), payload)
        self.assertIn(expected_reason, reason)


class DeliveryTests(OutboxTestCase):
    def test_rows_are_delivered_by_id_wherever_they_are_on_disk(self):
        with self.connection.transaction():
            for number in range(3):
                self.outbox.publish("reordered", number)
            # An update writes the new version of the first row after the other rows.
            self.connection.execute(
                "UPDATE relay_outbox SET method = method WHERE id = (SELECT min(id) FROM relay_outbox)"
            )
        self.assertEqual(self.final_history("reordered"), [0, 1, 2])

    def test_numeric_keeps_its_digits(self):
        payload = "jsonb_build_object('channel', 'digits', 'body', 12345678901234567.89)"
        self.connection.execute(f"INSERT INTO relay_outbox (method, payload) VALUES ('publish', {payload})")
        self.wait_until_empty()

        async def read_bodies():
            async with await connect(self.node.url, token=self.node.token("ann")) as client:
                return [event.body for event in (await client.history("digits")).events]

        self.assertEqual(asyncio.run(read_bodies()), [b"12345678901234567.89"])

    def test_only_committed_rows_are_sent(self):
        with self.connection.transaction(force_rollback=True):
            self.outbox.publish("orders", 1)
        with self.connection.transaction():
            self.outbox.publish("orders", 2)

        self.assertEqual(self.final_history("orders"), [2])

    def test_lower_id_that_commits_later_is_sent(self):
        with self.postgres.connect() as slow, slow.transaction():
            Outbox(slow).publish("late", 1)
            self.outbox.publish("late", 2)
            self.wait_until_empty()

        self.assertEqual(self.final_history("late"), [2, 1])

    def test_reused_id_is_not_a_duplicate(self):
        for _ in range(2):
            self.connection.execute("ALTER SEQUENCE relay_outbox_id_seq RESTART WITH 1000000")
            self.outbox.publish("reused", 1)
            self.wait_until_empty()

        self.assertEqual(self.final_history("reused"), [1, 1])

    def test_idempotency_key_of_the_application_is_used(self):
        for _ in range(2):
            self.outbox.publish("keyed", 1, idempotency_key="order-1")

        self.assertEqual(self.final_history("keyed"), [1])

    def test_push_to_an_offline_user_does_not_block(self):
        self.outbox.push("note", 1, user="absent")
        self.outbox.publish("after_push", 1)

        self.assertEqual(self.final_history("after_push"), [1])

    def test_full_queue_delays_only_its_partition(self):
        self.node.backend.enqueue("small", "fills the queue")
        with self.connection.transaction():
            self.outbox.enqueue("small", "waits", partition=1)
            for number in range(10):
                self.outbox.publish("delayed", number, partition=1)
            self.outbox.publish("independent", 1, partition=2)

        wait_until(lambda: read_history(self.node, "independent"))
        self.assertEqual(read_history(self.node, "delayed"), [])

        self.node.backend.request("queue.purge", queue="small")
        self.assertEqual(self.final_history("delayed"), list(range(10)))


class FullStoreTests(SynchronousTestCase):
    """The second of a partition's rows does not fit into its realm, although the later ones would."""

    def test_later_rows_do_not_overtake_a_rejected_one(self):
        postgres, _ = shared_servers()
        connection = postgres.connect()
        self.addCleanup(connection.close)
        outbox = Outbox(connection, "ordered_outbox")
        outbox.create_table()
        source = {"name": "ordered", "topic": "ordered_outbox", "retry_s_max": 0.2}
        config = {
            "bridges": [{"kind": "postgres", "dsn": postgres.dsn, "sources": [source]}],
            "channels": [{"pattern": "**", "history": {"kind": "durable"}}],
            "store": {"realm_bytes_max": 100_000},
        }
        bodies = [0, ["x" * 60_000], *range(1, 20)]
        with RelayServer(config) as node:
            node.backend.publish("filler", "x" * 60_000)
            with connection.transaction():
                for body in bodies:
                    outbox.publish("news", body)

            wait_until(lambda: "waits for a retry" in node.log_tail, lambda: node.log_tail)
            self.assertEqual(read_history(node, "news"), [0])
            node.backend.request("channel.purge", channel="filler")
            wait_until(lambda: read_history(node, "news") == bodies, lambda: node.log_tail)


class JobBatchMixin:
    """Consecutive jobs share a write. The node has its own table, and reads it in large batches."""

    table = "job_outbox"

    def setUp(self):
        super().setUp()
        self.outbox.create_table()
        self.addCleanup(self.connection.execute, f"DROP TABLE IF EXISTS {self.table}, {self.table}_failed")
        source = {"name": "jobs", "topic": self.table, "retry_s_max": 0.2}
        bridge = {"kind": "postgres", "dsn": self.postgres.dsn, "sources": [source]}
        self.node = self.enterContext(RelayServer({"bridges": [bridge], **self.settings()}))

    def settings(self):
        return {"store": {"realm_bytes_max": 100_000}}

    def count_writes(self):
        request = Request(f"{self.node.http_url}/metrics", headers={"Authorization": f"Bearer {self.node.api_key}"})
        with urlopen(request) as response:
            return int(re.search(rb"^relay_store_commits_total (\d+)", response.read(), re.MULTILINE)[1])

    def enqueue(self, queue, bodies, options_by_body=None):
        with self.connection.transaction():
            for body in bodies:
                self.outbox.enqueue(queue, [body], **(options_by_body or {}).get(body, {}))

    def stored(self, queue):
        return [job["body"][0] for job in self.node.backend.request("queue.peek", queue=queue, limit=300)["messages"]]

    def test_jobs_share_writes(self):
        self.node.backend.enqueue("jobs", [0])
        before = self.count_writes()
        self.enqueue("jobs", range(1, 200))
        self.wait_until_empty()
        self.assertIn(self.count_writes() - before, range(1, 40))
        self.assertEqual(self.stored("jobs"), list(range(200)))

    def test_smaller_jobs_do_not_overtake_one_that_does_not_fit(self):
        self.node.backend.enqueue("small", ["x" * 60_000])
        self.enqueue("small", [1, "y" * 60_000, 2, 3])
        wait_until(lambda: "waits for a retry" in self.node.log_tail, lambda: self.node.log_tail)
        self.assertEqual(self.stored("small")[1:], [1])

        self.node.backend.request("queue.purge", queue="small")
        self.wait_until_empty()
        self.assertEqual(self.stored("small"), ["y" * 60_000, 2, 3])

    def test_jobs_for_other_queues_do_not_overtake_one_that_waits(self):
        self.node.backend.enqueue("small", ["x" * 60_000])
        with self.connection.transaction():
            for queue, body in (("jobs", 1), ("small", "y" * 60_000), ("jobs", 2)):
                self.outbox.enqueue(queue, [body], partition=1)
        wait_until(lambda: "waits for a retry" in self.node.log_tail, lambda: self.node.log_tail)
        self.assertEqual(self.stored("jobs"), [1])

        self.node.backend.request("queue.purge", queue="small")
        self.wait_until_empty()
        self.assertEqual(self.stored("jobs"), [1, 2])

    def test_jobs_behind_an_invalid_one_need_no_retry(self):
        self.enqueue(
            "jobs", range(6), {1: {"delay_s": 10**9}, 2: {"idempotency_key": "k"}, 3: {"idempotency_key": "k"}}
        )
        self.wait_until_empty()
        self.assertEqual(self.stored("jobs"), [0, 2, 4, 5])
        self.assertNotIn("waits for a retry", self.node.log)


class JobBatchTests(JobBatchMixin, OutboxTestCase):
    def test_jobs_for_different_queues_share_writes(self):
        before = self.count_writes()
        with self.connection.transaction():
            for number in range(200):
                self.outbox.enqueue(f"jobs.{number % 2}", [number])
        self.wait_until_empty()
        self.assertIn(self.count_writes() - before, range(1, 40))
        self.assertEqual(self.stored("jobs.1"), list(range(1, 200, 2)))


class RedisJobBatchTests(JobBatchMixin, OutboxTestCase):
    """The jobs take the way through the queue's leader, as in a cluster."""

    def settings(self):
        self.redis = self.enterContext(closing(RedisProcess())).start()
        queues = [{"pattern": "small", "bytes_max": 100_000}]
        return {"store": {"kind": "redis"}, "redis": {"address": self.redis.address}, "queues": queues}

    def count_writes(self):
        return sum(int(self.redis.call("HGET", key, "sequence") or 0) for key in self.redis.call("KEYS", "*:state"))


class DriverTests(OutboxTestCase):
    """Each test rolls back ``dropped``, and commits ``VALUE``."""

    VALUE = {"text": "100% :é $1 {}"}

    def url(self, driver):
        return self.postgres.dsn.replace("postgresql", f"postgresql+{driver}")

    def create_engine(self):
        engine = sqlalchemy.create_engine(self.url("psycopg"))
        self.addCleanup(engine.dispose)
        return engine

    def check(self, channel, connection):
        Outbox(connection).publish(channel, "dropped")
        connection.rollback()
        Outbox(connection).publish(channel, self.VALUE)
        connection.commit()
        self.assertEqual(self.final_history(channel), [self.VALUE])

    async def check_async(self, channel, connection):
        await Outbox(connection).publish(channel, "dropped")
        await connection.rollback()
        await Outbox(connection).publish(channel, self.VALUE)
        await connection.commit()
        self.assertEqual(self.final_history(channel), [self.VALUE])

    def test_sqlalchemy_session(self):
        with Session(self.create_engine()) as session:
            self.check("session", session)

    def test_sqlalchemy_scoped_session(self):
        session = scoped_session(sessionmaker(self.create_engine()))
        self.addCleanup(session.remove)
        self.check("scoped", session)

    def test_sqlalchemy_session_with_binds(self):
        engine = self.create_engine()
        session = scoped_session(sessionmaker(binds={ORDERS: engine, USERS: engine}))
        self.addCleanup(session.remove)
        self.check("binds", session)

    def test_sqlalchemy_session_uses_its_default_bind_beside_others(self):
        with Session(self.create_engine(), binds={USERS: sqlalchemy.create_engine("sqlite://")}) as session:
            self.check("default_bind", session)

    def test_payload_stays_readable_in_sqlite(self):
        engine = sqlalchemy.create_engine("sqlite://")
        self.addCleanup(engine.dispose)
        with engine.connect() as connection:
            connection.exec_driver_sql("CREATE TABLE relay_outbox (method text, payload text, partition bigint)")
            Outbox(connection).publish("orders", {"n": 1})
            payload = connection.exec_driver_sql("SELECT payload FROM relay_outbox").scalar()
        self.assertEqual(payload, '{"channel":"orders","body":{"n":1}}')

    def test_sqlalchemy_session_with_several_databases_is_refused(self):
        with Session(binds={ORDERS: self.create_engine(), USERS: sqlalchemy.create_engine("sqlite://")}) as session:
            error = self.assertRaises(ConfigError, Outbox(session).publish, "several", 1)
        self.assertIn("session.connection(", str(error))

    def test_sqlalchemy_async_session_with_binds(self):
        async def run():
            engine = create_async_engine(self.url("asyncpg"), poolclass=sqlalchemy.NullPool)
            async with AsyncSession(binds={ORDERS: engine}) as session:
                await self.check_async("async_binds", session)

        asyncio.run(run())

    def test_psycopg_with_raw_cursors(self):
        with psycopg.connect(self.postgres.dsn, cursor_factory=psycopg.RawCursor) as connection:
            self.check("raw", connection)

    def test_async_psycopg_with_raw_cursors(self):
        async def run():
            connecting = psycopg.AsyncConnection.connect(self.postgres.dsn, cursor_factory=psycopg.AsyncRawCursor)
            async with await connecting as connection:
                await self.check_async("async_raw", connection)

        asyncio.run(run())

    def test_sqlalchemy_connection(self):
        with self.create_engine().connect() as connection:
            self.check("core", connection)

    def test_driver_connection_from_sqlalchemy(self):
        with self.create_engine().connect() as connection:
            self.check("driver", connection.connection)

    def test_sqlalchemy_engine_is_refused(self):
        self.assertRaises(ConfigError, Outbox(self.create_engine()).publish, "engine", 1)

    def test_sqlalchemy_async_session(self):
        async def run():
            engine = create_async_engine(self.url("asyncpg"), poolclass=sqlalchemy.NullPool)
            async with AsyncSession(engine) as session:
                await self.check_async("async_session", session)

        asyncio.run(run())

    def test_async_psycopg(self):
        async def run():
            async with await psycopg.AsyncConnection.connect(self.postgres.dsn) as connection:
                await self.check_async("async_psycopg", connection)

        asyncio.run(run())

    def test_asyncpg_with_a_json_codec(self):
        async def run():
            async with asyncpg.create_pool(self.postgres.dsn, min_size=1) as pool, pool.acquire() as connection:
                await connection.set_type_codec("json", encoder=json.dumps, decoder=json.loads, schema="pg_catalog")
                await connection.execute("BEGIN")
                await Outbox(connection).publish("asyncpg", "dropped")
                await connection.execute("ROLLBACK")
                async with connection.transaction():
                    await Outbox(connection).publish("asyncpg", self.VALUE)

        asyncio.run(run())
        self.assertEqual(self.final_history("asyncpg"), [self.VALUE])

    def test_asyncpg_pool_is_refused(self):
        async def run():
            async with asyncpg.create_pool(self.postgres.dsn, min_size=1) as pool:
                self.assertRaises(ConfigError, Outbox(pool).publish, "pool", 1)

        asyncio.run(run())


class MalformedRowTests(OutboxTestCase):
    def test_method_that_sends_no_message(self):
        self.assert_set_aside("queue.purge", {"queue": "jobs"}, "the method must be one of")

    def test_missing_field(self):
        self.assert_set_aside("publish", {"body": 1}, "`channel`")

    def test_reason_with_a_nul_character(self):
        self.assert_set_aside("publish", {"channel": "a", "\0": 1}, "unknown field")

    def test_push_without_a_target(self):
        self.assert_set_aside("push", {"name": "note"}, "give a user")

    def test_oversized_payload(self):
        self.assert_set_aside("publish", {"channel": "a", "text": "x" * 100_000}, "api.request_bytes_max")

    def test_broadcast_reaches_its_valid_channels(self):
        self.assert_set_aside("broadcast", {"channels": ["room.*", "valid"], "body": 1}, "room.*")
        self.assertEqual(self.final_history("valid"), [1])


class CentrifugoTableTests(OutboxTestCase):
    table = "chat_outbox"

    def test_broadcast(self):
        self.insert("broadcast", {"channels": ["personal:1", "personal:2"], "data": {"n": 1}, "idempotency_key": "k"})
        self.connection.execute("NOTIFY changed")

        self.assertEqual(self.final_history("personal.1"), [{"n": 1}])
        self.assertEqual(self.final_history("personal.2"), [{"n": 1}])

    def test_history_remove_runs_between_publications(self):
        with self.connection.transaction():
            self.insert("publish", {"channel": "room:1", "data": 1})
            self.insert("history_remove", {"channel": "room:1"})
            self.insert("publish", {"channel": "room:1", "data": 2})

        self.assertEqual(self.final_history("room.1"), [2])

    def test_publication_without_data_is_set_aside(self):
        self.assert_set_aside("publish", {"channel": "room:2"}, "data is needed")

    def test_disconnect_without_a_user_is_set_aside(self):
        self.assert_set_aside("disconnect", {}, "user is needed")


class FailoverTests(OutboxTestCase):
    table = "failover"

    def setUp(self):
        super().setUp()
        self.outbox.create_table()
        self.addCleanup(self.connection.execute, "DROP TABLE failover")

    def start_node(self):
        node = create_node(self.postgres, {"name": "app", "topic": self.table}, timeout_s=1)
        self.addCleanup(node.close)
        return node.start()

    def test_row_that_was_sent_but_not_deleted_is_stored_once(self):
        self.connection.execute("CREATE RULE keep AS ON DELETE TO failover DO INSTEAD NOTHING")
        self.outbox.publish("once", 1)
        self.node = self.start_node()
        wait_until(lambda: "no row of failover was deleted" in self.node.log)

        self.node.stop()
        self.connection.execute("DROP RULE keep ON failover")
        self.node.start()

        self.assertEqual(self.final_history("once"), [1])

    def test_forked_child_does_not_keep_the_lock_of_a_dead_node(self):
        sources = [{"name": "app", "topic": self.table}]
        node = NodeProcess(
            {"bridges": [{"kind": "postgres", "dsn": self.postgres.dsn, "sources": sources, "timeout_s": 300}]}
        )
        self.addCleanup(node.close)
        add_forking_plugin(node)
        node.start().wait_until(lambda: "now reads" in node.log)
        fork_children(node)
        locks = "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND objid = 'failover'::regclass"
        self.assertTrue(self.connection.execute(locks).fetchall())

        node.kill()
        wait_until(lambda: not self.connection.execute(locks).fetchall(), "the lock to be released")

    def test_standby_takes_over_from_a_frozen_node(self):
        frozen = self.start_node()
        wait_until(lambda: "now reads" in frozen.log)
        self.node = self.start_node()
        self.outbox.publish("news", 1)
        self.wait_until_empty()

        os.kill(frozen.pid, signal.SIGSTOP)
        self.addCleanup(os.kill, frozen.pid, signal.SIGCONT)
        self.outbox.publish("news", 2)

        self.assertEqual(self.final_history("news"), [2])  # These nodes do not share their histories.
