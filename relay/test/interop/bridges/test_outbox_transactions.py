"""What a transaction can do through the outbox besides publishing, with a real PostgreSQL and real nodes."""

import asyncio
import atexit
import functools
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import psycopg
import sqlalchemy
import yaml
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox
from relay.client import connect
from relay.errors import BadBody, BadName, Unavailable
from relay.test.support.access import outboxes, workers
from relay.test.support.access.clients import Login
from relay.test.support.access.model_case import ModelCase
from relay.test.support.doubts import sample_with
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.testing import RelayServer
from relay.wire.job_tracking import FIRST_TICKET, JobHandle

GUIDE = "guides/transactions.md"
GUIDE_TABLES = """
    CREATE TABLE projects_member (id serial PRIMARY KEY, project_id int, "user" text);
    CREATE TABLE projects_export (id serial PRIMARY KEY, handle text, "user" text);
    INSERT INTO projects_member VALUES (1, 7, 'ann')
"""
DJANGO_MODELS = """
from django.db import models

class Member(models.Model):
    project_id = models.IntegerField()
    user = models.TextField()

class Export(models.Model):
    handle = models.TextField()
    user = models.TextField()
"""
DJANGO_SETUP = """
import django.conf, urllib.parse
url = urllib.parse.urlsplit(URL)
database = {"NAME": url.path[1:], "USER": url.username, "HOST": url.hostname, "PORT": url.port}
database["ENGINE"] = "django.db.backends.postgresql"
django.conf.settings.configure(DATABASES={"default": database}, INSTALLED_APPS=["projects"])
django.setup()
"""
SQLALCHEMY_MODELS = """
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

class Base(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True)
    user: Mapped[str]

class Member(Base):
    __tablename__ = "projects_member"
    project_id: Mapped[int]

class Export(Base):
    __tablename__ = "projects_export"
    handle: Mapped[str]
"""
SQLALCHEMY_SETUP = """
import sqlalchemy.orm
session = sqlalchemy.orm.Session(sqlalchemy.create_engine(URL.replace("postgresql", "postgresql+psycopg")))
"""
ALLOW = ["cancel_job", "log_out", "remove_from_channel"]


def create_node(postgres):
    source = {"name": "app", "topic": "relay_outbox", "retry_s_max": 0.2, "allow": ALLOW}
    return RelayServer(
        {
            "bridges": [{"kind": "postgres", "dsn": postgres.dsn, "sources": [source]}],
            "queues": [{"pattern": "small.*", "messages_max": 1}],
        }
    )


def start_servers(stack):
    postgres = stack.enter_context(closing(PostgresProcess())).start()
    with postgres.connect() as connection:
        Outbox(connection).create_table()
    return postgres, stack.enter_context(create_node(postgres))


@functools.cache
def shared_servers():
    stack = ExitStack()
    atexit.register(stack.close)
    return start_servers(stack)


def log_in(case, node, user):
    client = outboxes.Watcher(user)
    case.addCleanup(client.disconnect)
    client.log_in(SimpleNamespace(web=urlsplit(node.url).port), Login(token=node.token(user)))
    return client


def written_long_ago(handle):
    return str(JobHandle.parse(handle)._replace(offset=FIRST_TICKET + 1))


class TransactionTestCase(SynchronousTestCase):
    def setUp(self):
        self.postgres, self.node = self.start_servers()
        self.backend = self.node.backend
        self.queue = f"jobs.{self._testMethodName}"
        self.connect()

    def start_servers(self):
        return shared_servers()

    def connect(self):
        self.connection = self.enterContext(self.postgres.connect())
        self.outbox = Outbox(self.connection)

    def wait_until_empty(self):
        wait_until(lambda: not self.connection.execute("SELECT FROM relay_outbox").rowcount, lambda: self.node.log_tail)

    def run_client(self, use, user="ann"):
        async def run():
            async with await connect(self.node.url, token=self.node.token(user)) as client, asyncio.timeout(60):
                return await use(client)

        return asyncio.run(run())


class TrackedJobTests(TransactionTestCase):
    def fill_queue(self):
        self.queue = f"small.{self._testMethodName}"
        self.backend.enqueue(self.queue)
        self.addCleanup(self.wait_until_empty)
        self.addCleanup(self.backend.request, "queue.purge", queue=self.queue)

    def state_of(self, handle):
        return self.backend.job_status(handle).state

    def settle_job(self, settle):
        async def consume(client):
            async for delivery in client.consume(self.queue):
                await settle(delivery)
                return

        self.run_client(consume)

    def test_job_is_waiting_before_the_commit(self):
        with self.connection.transaction(force_rollback=True):
            self.assertEqual(self.state_of(self.outbox.enqueue(self.queue, track=True)), "waiting")

    def test_follower_that_began_before_the_commit_sees_the_job_arrive(self):
        with self.connection.transaction():
            following = self.backend.follow_job(self.outbox.enqueue(self.queue, delay_s=600, track=True), timeout_s=60)
            self.assertEqual(next(following).state, "waiting")
        self.assertEqual(next(following).state, "delayed")

    def test_job_that_has_ended_before_anybody_asks(self):
        handle = self.outbox.enqueue(self.queue, track=True)
        self.settle_job(lambda delivery: delivery.ack())
        wait_until(lambda: not self.backend.request("queue.list", pattern=self.queue)["queues"])
        self.assertEqual(self.state_of(handle), "done")

    def test_job_that_has_died_before_anybody_asks(self):
        handle = self.outbox.enqueue(self.queue, track=True)
        self.settle_job(lambda delivery: delivery.nack(dead=True))
        wait_until(lambda: self.backend.request("queue.list", pattern=self.queue)["queues"][0]["dead"])
        self.assertEqual(self.state_of(handle), "dead")

    def test_old_row_that_waits_is_not_gone(self):
        self.fill_queue()
        handle = written_long_ago(self.outbox.enqueue(self.queue, track=True))
        # Until the source reads, no job is gone.
        wait_until(lambda: self.state_of(handle.replace(self.queue, "another")) == "gone")
        self.assertEqual(self.state_of(handle), "waiting")

    def test_job_that_was_rolled_back_is_gone_in_the_end(self):
        with self.connection.transaction(force_rollback=True):
            handle = self.outbox.enqueue(self.queue, track=True)
        wait_until(lambda: self.state_of(written_long_ago(handle)) == "gone")

    def test_back_end_cancels_a_job_that_has_arrived(self):
        handle = self.outbox.enqueue(self.queue, track=True)
        self.wait_until_empty()
        self.assertTrue(self.backend.cancel_job(handle))
        self.assertEqual(self.state_of(handle), "cancelled")

    def test_back_end_is_told_that_it_cannot_cancel_a_waiting_row(self):
        self.fill_queue()
        error = self.assertRaises(Unavailable, self.backend.cancel_job, self.outbox.enqueue(self.queue, track=True))
        self.assertIn("Outbox.cancel_job", str(error))

    def test_transaction_cancels_its_own_job(self):
        with self.connection.transaction():
            handle = self.outbox.enqueue(self.queue, track=True, partition=5)
            self.outbox.cancel_job(handle)
        self.wait_until_empty()
        self.assertEqual(self.state_of(handle), "cancelled")

    def test_job_that_is_cancelled_before_its_row_is_read_reaches_no_consumer(self):
        async def take_first_job(client):
            taken = asyncio.Queue()
            await client.consume(self.queue, lambda job: taken.put_nowait(job.value))
            with self.connection.transaction():
                self.outbox.cancel_job(self.outbox.enqueue(self.queue, "cancelled", track=True))
                self.outbox.enqueue(self.queue, "wanted")
            return await taken.get()

        self.assertEqual(self.run_client(take_first_job), "wanted")

    def test_cancellation_drops_a_waiting_row(self):
        self.fill_queue()
        handle = self.outbox.enqueue(self.queue, track=True)
        self.outbox.cancel_job(handle)
        self.wait_until_empty()
        self.assertEqual(self.state_of(handle), "cancelled")

    def test_job_is_cancelled_again_if_its_rows_are_read_again(self):
        self.fill_queue()
        with self.connection.transaction():
            handle = self.outbox.enqueue(self.queue, track=True)
            self.outbox.cancel_job(handle)
            self.connection.execute("CREATE TEMPORARY TABLE undeleted AS TABLE relay_outbox")
        self.wait_until_empty()
        self.assertEqual(self.state_of(handle), "cancelled")

        self.backend.request("queue.purge", queue=self.queue)
        self.connection.execute("INSERT INTO relay_outbox TABLE undeleted")
        self.wait_until_empty()
        self.assertEqual(self.backend.request("queue.jobs", queue=self.queue)["jobs"], [])

    def test_cancellation_still_drops_a_waiting_row_after_a_failed_deletion(self):
        self.fill_queue()
        self.connection.execute("CREATE RULE keep AS ON DELETE TO relay_outbox DO INSTEAD NOTHING")
        with self.connection.transaction():
            self.outbox.cancel_job(self.outbox.enqueue(self.queue, track=True))
        wait_until(lambda: "no row of relay_outbox was deleted" in self.node.log)

        self.connection.execute("DROP RULE keep ON relay_outbox")
        self.backend.request("queue.purge", queue=self.queue)
        self.wait_until_empty()
        self.assertEqual(self.backend.request("queue.jobs", queue=self.queue)["jobs"], [])

    def test_cancellation_of_a_job_that_was_rolled_back_does_not_wait(self):
        with self.connection.transaction(force_rollback=True):
            handle = self.outbox.enqueue(self.queue, track=True)
        self.outbox.cancel_job(handle)
        self.wait_until_empty()

    def test_asynchronous_connection_returns_the_handle(self):
        async def enqueue():
            url = self.postgres.dsn.replace("postgresql", "postgresql+asyncpg")
            async with AsyncSession(create_async_engine(url, poolclass=sqlalchemy.NullPool)) as session:
                return await Outbox(session).enqueue(self.queue, track=True)

        self.assertEqual(JobHandle.parse(asyncio.run(enqueue())).queue, self.queue)

    def test_idempotency_key_is_refused(self):
        self.assertRaises(BadBody, self.outbox.enqueue, self.queue, track=True, idempotency_key="order-1")


class PushTests(TransactionTestCase):
    def read_inbox(self, user):
        async def consume(client):
            delivery = await anext(aiter(client.consume("$inbox")))
            return delivery.value

        return self.run_client(consume, user)

    def test_push_to_an_offline_user_is_stored(self):
        self.outbox.push("note", "hello", user="offline")
        self.wait_until_empty()
        self.assertEqual(self.read_inbox("offline"), "hello")

    def test_push_to_a_user_whose_session_could_resume_is_stored(self):
        log_in(self, self.node, "away").disconnect()
        wait_until(lambda: not self.backend.request("session.list", user="away", state="connected")["sessions"])
        self.outbox.push("note", "hello", user="away")
        self.wait_until_empty()
        self.assertEqual(self.read_inbox("away"), "hello")

    def test_push_to_a_session_that_could_resume_fails(self):
        log_in(self, self.node, "roaming").disconnect()
        wait_until(lambda: not self.backend.request("session.list", user="roaming", state="connected")["sessions"])
        [away] = self.backend.request("session.list", user="roaming")["sessions"]
        connected = log_in(self, self.node, "roaming")
        self.outbox.push("note", "lost", session=away["session"])
        self.outbox.push("note", "arrives", session=connected.session_id)
        self.wait_until_empty()
        failed = self.connection.execute("SELECT payload FROM relay_outbox_failed WHERE payload LIKE '%\"session\"%'")
        self.assertEqual(["lost" in payload for (payload,) in failed], [True])

    def test_push_to_a_connected_user_is_not_stored(self):
        async def receive(client):
            received = asyncio.Queue()
            client.on_push("note", lambda message: received.put_nowait(message.value))
            self.outbox.push("note", "live", user="online")
            return await received.get()

        self.assertEqual(self.run_client(receive, "online"), "live")
        self.outbox.push("note", "stored", user="online", level=1)
        self.assertEqual(self.read_inbox("online"), "stored")

    def test_push_that_cannot_be_stored_fails(self):
        for number, options in enumerate([{"level": 0}, {"device": "phone"}]):
            self.outbox.push("note", user=f"unstored{number}", **options)
        self.wait_until_empty()
        failed = self.connection.execute("SELECT reason FROM relay_outbox_failed WHERE payload LIKE '%unstored%'")
        self.assertEqual(["offline" in reason for (reason,) in failed], [True, True])


class ArgumentTests(TransactionTestCase):
    def test_creating_the_table_again_keeps_its_rows(self):
        with self.connection.transaction(force_rollback=True):
            self.outbox.publish("news", 1)
            self.outbox.create_table()
            self.assertEqual(self.connection.execute("SELECT FROM relay_outbox").rowcount, 1)

    def test_user_that_is_not_a_name_is_refused_before_the_commit(self):
        for user in ("", 7):
            self.assertRaises(BadBody, self.outbox.log_out, user)

    def test_pattern_whose_tokens_cannot_be_revoked_is_refused_before_the_commit(self):
        self.assertRaises(BadName, self.outbox.remove_from_channel, "ann", "team.*.chat")

    def test_row_cannot_revoke_everybody(self):
        payload = '{"user": "", "everybody": true}'
        self.connection.execute("INSERT INTO relay_outbox (method, payload) VALUES ('log_out', %s)", [payload])
        self.wait_until_empty()
        [(reason,)] = self.connection.execute("SELECT reason FROM relay_outbox_failed WHERE payload = %s", [payload])
        self.assertIn("unknown field", reason)


class OutageTests(TransactionTestCase):
    def start_servers(self):
        return start_servers(self.enterContext(ExitStack()))

    def test_job_is_not_mistaken_for_one_from_before_a_restore(self):
        data, snapshot = self.postgres.folder / "data", self.postgres.folder / "snapshot"
        self.postgres.end(signal.SIGINT)
        subprocess.run(["cp", "-a", data, snapshot], check=True)
        for _ in range(2):
            self.postgres.start()
            self.connect()
            self.outbox.enqueue(self.queue, {"order": 1})
            self.wait_until_empty()
            self.postgres.end(signal.SIGINT)
            shutil.rmtree(data)
            subprocess.run(["cp", "-a", snapshot, data], check=True)

        self.assertEqual(len(self.backend.request("queue.jobs", queue=self.queue)["jobs"]), 2)

    def test_nothing_is_known_while_the_table_cannot_be_read(self):
        handle = written_long_ago(self.outbox.enqueue(self.queue, track=True).replace(self.queue, "another"))
        watcher = log_in(self, self.node, "ann")
        watcher.subscribe("$outbox")
        watcher.wait_for(lambda delays: not delays["all"])

        self.postgres.end(signal.SIGINT)
        watcher.wait_for(lambda delays: delays["all"])
        self.assertEqual(self.backend.job_status(handle).state, "waiting")
        self.postgres.start()
        watcher.wait_for(lambda delays: not delays["all"])


class GuideTests(SynchronousTestCase):
    """Runs each sample in a process of its own, with the guide's configuration and the models that it imports."""

    def check_sample(self, text, models, setup, call):
        postgres, _ = shared_servers()
        database = self._testMethodName
        with postgres.connect() as connection:
            connection.execute(f"CREATE DATABASE {database}")
        url = postgres.dsn.removesuffix("postgres") + database
        connection = self.enterContext(psycopg.connect(url, autocommit=True))
        Outbox(connection).create_table()
        connection.execute(GUIDE_TABLES)
        settings = yaml.safe_load(sample_with(GUIDE, "bridges:").code)
        node = self.enterContext(RelayServer(settings, env={"DATABASE_URL": url}))

        directory = Path(self.enterContext(tempfile.TemporaryDirectory()))
        (directory / "projects").mkdir()
        for path in ("models.py", "projects/models.py"):
            (directory / path).write_text(models)

        def run(function, arguments):
            code = f"URL = {url!r}\n{setup}\n{sample_with(GUIDE, text).code}\nprint({function}({call}{arguments}))"
            output = subprocess.check_output([sys.executable, "-c", code], cwd=directory, text=True)
            wait_until(lambda: not connection.execute("SELECT FROM relay_outbox").rowcount, lambda: node.log_tail)
            return output.strip()

        ann, bob = (log_in(self, node, user) for user in ("ann", "bob"))
        old_token = node.backend.subscription_token("ann", "project.7")
        self.assertTrue(ann.subscribe_with_token("project.7", old_token))
        bob.subscribe("project.7")

        handle = run("remove_member", "7, 'ann'")
        self.assertEqual(connection.execute("SELECT FROM projects_member").rowcount, 0)
        self.assertEqual(node.backend.job_status(handle).state, "waiting")
        self.assertFalse(ann.subscribe_with_token("project.7", old_token))
        bob.flush()
        self.assertEqual((ann.events, bob.events), ([], [{"left": "ann"}]))

        run("close_account", "'ann'")
        self.assertEqual(node.backend.job_status(handle).state, "cancelled")
        self.assertEqual(node.backend.request("session.list", user="ann")["sessions"], [])

    def test_django(self):
        self.check_sample("from django.db import", DJANGO_MODELS, DJANGO_SETUP, "")

    def test_sqlalchemy(self):
        self.check_sample("from sqlalchemy import", SQLALCHEMY_MODELS, SQLALCHEMY_SETUP, "session, ")


class AccessModelTests(ModelCase):
    create_nodes = staticmethod(functools.partial(outboxes.OutboxNodes, "redis", sys.executable))

    def test_each_source_has_only_its_own_powers_on_both_nodes(self):
        machine = outboxes.OutboxMachine(self.search)
        self.addCleanup(machine.teardown)
        for node, source in enumerate(outboxes.SOURCES):
            machine.log_out(source)
            machine.remove_from_channel(source, node)
            machine.cancel_job(source, node)
        for method in ("log_out", "remove_from_channel"):
            machine.revoke_during_an_outage(method)
        for node, named in enumerate(outboxes.NAMED_REALMS):
            machine.write_rows_for_a_realm("tenant", named, node)
            machine.write_rows_for_a_realm("tenants", named, node)
        machine.keep_waiting_rows_apart("acme", 0)
        for node, key_realm in enumerate(workers.KEY_REALMS):
            for realm in ("acme", "*"):
                machine.run_a_worker(key_realm, realm, node)
        machine.write_to_a_table_with_a_trigger()
        for node in range(2):
            machine.watch_waiting_rows(node)
        machine.only_valid_credentials_work()
        for node in range(2):
            machine.push_to_a_connected_receiver(node)
        self.assert_exercised(*outboxes.QUESTIONS)
