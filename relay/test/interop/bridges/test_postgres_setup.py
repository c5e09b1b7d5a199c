"""What relay says about a PostgreSQL database that lacks something, with a real server."""

import atexit
import functools

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox
from relay.bridges.brokers import postgres_check
from relay.bridges.brokers.postgres_check import check_postgres, find_setup_problems
from relay.bridges.brokers.postgres_session import OutboxSession
from relay.config.bridges import Bridge
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess
from relay.testing import RelayServer
from relay.util.ports import free_port


@functools.cache
def shared_postgres():
    postgres = PostgresProcess()
    atexit.register(postgres.close)
    with postgres.start().connect() as connection:
        connection.execute("CREATE ROLE reader LOGIN; CREATE ROLE other")
    return postgres


class SetupTestCase(SynchronousTestCase):
    """Gives the role ``reader`` all that it needs in the schema ``shop``."""

    def setUp(self):
        postgres = shared_postgres()
        self.dsn = f"postgresql+asyncpg://reader:p@hunter2@127.0.0.1:{postgres.port}/postgres?schema=shop"
        self.connection = postgres.connect()
        self.addCleanup(self.connection.close)
        self.execute = self.connection.execute
        self.execute("CREATE SCHEMA shop; SET search_path = shop")
        self.addCleanup(self.execute, "DROP SCHEMA shop CASCADE")
        Outbox(self.connection, "box").create_table()
        self.execute("GRANT USAGE, CREATE ON SCHEMA shop TO reader; GRANT SELECT, DELETE ON box TO reader")

    def bridge(self):
        return {"kind": "postgres", "dsn": self.dsn, "timeout_s": 5, "sources": [{"name": "app", "topic": "box"}]}

    def count_rows(self):
        return self.execute("SELECT count(*) FROM box").fetchone()[0]


class CheckTests(SetupTestCase):
    def check(self):
        return [problem.message for problem in check_postgres(msgspec.convert(self.bridge(), Bridge))]

    def assert_reported(self, expected):
        [message] = self.check()
        self.assertIn(expected, message)

    def test_sufficient_setup(self):
        self.assertEqual(self.check(), [])

    def test_check_changes_nothing(self):
        Outbox(self.connection, "box").publish("news", 1)
        self.check()
        self.assertEqual(self.count_rows(), 1)
        self.assertEqual(self.execute("SELECT to_regclass('box_failed')").fetchone(), (None,))

    def test_unreachable_server(self):
        self.dsn = f"postgresql://reader:p@hunter2@127.0.0.1:{free_port()}/postgres"
        [message] = self.check()
        self.assertIn("Connection refused", message)
        self.assertNotIn("hunter2", message)

    def test_old_version(self):
        self.patch(postgres_check, "VERSION_MIN", 99)
        self.assert_reported("upgrade it to 99")

    def test_table_without_the_time_that_keeps_keys_unique(self):
        self.execute("ALTER TABLE box DROP created_at")
        self.assert_reported("ADD created_at")

    def test_missing_table(self):
        self.execute("DROP TABLE box")
        self.assert_reported("create it with Outbox.create_table()")

    def test_missing_column(self):
        self.execute("ALTER TABLE box DROP partition")
        self.assert_reported('column "partition" does not exist')

    def test_no_right_to_select(self):
        self.execute("REVOKE SELECT ON box FROM reader; GRANT SELECT (id) ON box TO reader")
        self.assert_reported("SELECT and DELETE on shop.box")

    def test_no_right_to_delete(self):
        self.execute("REVOKE DELETE ON box FROM reader")
        self.assert_reported("SELECT and DELETE on shop.box")

    def test_no_right_to_use_the_schema(self):
        self.execute("REVOKE USAGE ON SCHEMA shop FROM reader")
        self.assert_reported("permission denied for schema shop")

    def test_no_right_to_create_the_dead_table(self):
        self.execute("REVOKE CREATE ON SCHEMA shop FROM reader")
        self.assert_reported("CREATE on its schema")

    def test_no_right_to_insert_into_the_dead_table(self):
        self.execute("CREATE TABLE box_failed (id bigint, method text, payload text, partition bigint, reason text)")
        self.assert_reported("INSERT on it")

    def test_dead_table_with_other_columns(self):
        self.execute("CREATE TABLE box_failed (id bigint); GRANT INSERT ON box_failed TO reader")
        self.assert_reported("it needs the columns")

    def test_row_security_without_a_policy(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY")
        self.assert_reported("row-level security")

    def test_policies_that_hide_rows(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY")
        for policies in (
            "CREATE POLICY a ON box USING (partition = 1)",
            "CREATE POLICY a ON box TO other USING (true)",
            "CREATE POLICY a ON box FOR SELECT USING (true)",
            "CREATE POLICY a ON box USING (true); CREATE POLICY b ON box AS RESTRICTIVE USING (partition = 1)",
        ):
            self.execute(f"DROP POLICY IF EXISTS a ON box; {policies}")
            self.assert_reported("row-level security")

    def test_policies_that_hide_every_row_cannot_be_intended(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY")
        bridge = msgspec.convert(self.bridge(), Bridge)
        session = OutboxSession(bridge, bridge.sources[0])
        self.addCleanup(session.connection.close)
        for policies in (
            "CREATE POLICY a ON box USING (false)",
            "CREATE POLICY a ON box TO other USING (partition = 1)",
            "CREATE POLICY a ON box FOR SELECT USING (partition = 1)",
            "CREATE POLICY a ON box AS RESTRICTIVE USING (partition = 1)",
            "CREATE POLICY a ON box USING (true); CREATE POLICY b ON box AS RESTRICTIVE USING (false)",
        ):
            self.execute(f"DROP POLICY IF EXISTS a ON box; {policies}")
            [problem] = find_setup_problems(session)
            self.assertFalse(problem.may_be_intended, policies)

    def test_policy_that_shows_all_rows(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY; CREATE POLICY relay ON box TO reader USING (true)")
        self.assertEqual(self.check(), [])

    def test_owner_is_exempt_from_row_security(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY, OWNER TO reader")
        self.assertEqual(self.check(), [])


class NodeTests(SetupTestCase):
    def start_node(self):
        self.node = RelayServer({"bridges": [self.bridge()]})
        self.addCleanup(self.node.close)
        self.node.start()

    def problems(self):
        troubles = self.node.backend.request("cluster.status")["troubles"]
        return [message for message in troubles if "postgres source app" in message]

    def test_problem_lasts_until_the_right_is_granted(self):
        self.execute("REVOKE DELETE ON box FROM reader")
        Outbox(self.connection, "box").publish("news", 1)
        self.start_node()
        [message] = wait_until(self.problems)
        self.assertIn("SELECT and DELETE on shop.box", message)

        self.execute("GRANT DELETE ON box TO reader")
        wait_until(lambda: not self.count_rows() and not self.problems())

    def test_row_security_that_is_enabled_later_is_reported(self):
        self.start_node()
        wait_until(lambda: "now reads" in self.node.log)
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY")
        wait_until(lambda: any("row-level security" in message for message in self.problems()))

    def test_policy_for_some_rows_is_only_logged(self):
        self.execute("ALTER TABLE box ENABLE ROW LEVEL SECURITY; CREATE POLICY eu ON box USING (partition < 100)")
        Outbox(self.connection, "box").publish("news", 1)
        self.start_node()
        wait_until(lambda: not self.count_rows())
        self.assertEqual(self.problems(), [])
        self.assertEqual(self.node.log.count("row-level security"), 1)

    def test_failed_login_is_reported_without_names(self):
        self.dsn = self.dsn.replace("reader", "stranger")
        self.start_node()
        [message] = wait_until(self.problems)
        self.assertIn("cannot use the database: FATAL:  role does not exist; check dsn", message)

    def test_rows_are_deleted_although_a_malformed_one_cannot_be_moved(self):
        self.execute("REVOKE CREATE ON SCHEMA shop FROM reader")
        self.execute("INSERT INTO box (method, payload) VALUES ('unknown', '{}')")
        Outbox(self.connection, "box").publish("news", 1)
        self.start_node()
        wait_until(lambda: self.count_rows() == 1)
