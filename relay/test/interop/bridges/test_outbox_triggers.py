"""The triggers of ``Outbox.create_trigger``, in a real PostgreSQL. No node reads the outbox."""

import asyncio
import atexit
import functools
import signal

import asyncpg
import psycopg
import sqlalchemy
from psycopg import errors, sql
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox, to_segment
from relay.backend._trigger_function import REMEMBERED_BYTES_MAX
from relay.errors import BadName, ConfigError, Denied
from relay.test.support.paths import TESTS
from relay.test.support.polling import wait_until
from relay.test.support.servers.postgres_process import PostgresProcess

OLDEST_POSTGRES = "postgresql=12"
NEWEST_POSTGRES = "postgresql=18"
BOARD = "board.{board_id}"
ODD_TABLE = 'it\'s "odd" 100%s :name $1 $$ {x} \\'
ODD_COLUMN = "a.b'; --\" %s :name $$ \\"
ODD_TEXT = "it's %s :name $$ \\."
SCHEMA = """
    DROP SCHEMA public CASCADE;
    CREATE SCHEMA public;
    GRANT USAGE ON SCHEMA public TO PUBLIC;
    CREATE TABLE board (id int PRIMARY KEY);
    CREATE TABLE card (board_id int REFERENCES board ON DELETE CASCADE, label text, votes int DEFAULT 0);
    INSERT INTO board VALUES (1), (2), (3);
    INSERT INTO card (board_id) SELECT 1 + mod(number, 2) FROM generate_series(1, 100) AS number;
"""
PARTITIONED = """
    CREATE TABLE note (board_id int, year int) PARTITION BY LIST (year);
    CREATE TABLE note_1 PARTITION OF note FOR VALUES IN (1);
    CREATE TABLE note_2 PARTITION OF note FOR VALUES IN (2) PARTITION BY LIST (board_id);
    CREATE TABLE note_2_all PARTITION OF note_2 DEFAULT;
    INSERT INTO note VALUES (1, 1), (1, 1), (2, 2), (2, 2);
"""
MERGE = """
    MERGE INTO card USING (VALUES (1), (3)) AS given (id) ON board_id = id
    WHEN MATCHED THEN DELETE WHEN NOT MATCHED THEN INSERT VALUES (id)
"""
RELAYS_OBJECTS = """
    SELECT name FROM (
        SELECT proname FROM pg_proc UNION ALL SELECT tgname FROM pg_trigger
        UNION ALL SELECT conname FROM pg_constraint UNION ALL SELECT relname FROM pg_class
    ) AS names (name) WHERE starts_with(name, 'relay_announce')
"""
FUNCTIONS = "SELECT oid::regprocedure::text FROM pg_proc WHERE starts_with(proname, 'relay_')"


@functools.cache
def shared_database(package):
    """Start the installed PostgreSQL, or the one in conda's ``package``."""
    postgres = PostgresProcess(package)
    atexit.register(postgres.close)
    with postgres.start().connect() as connection:
        connection.execute("CREATE ROLE clerk; CREATE ROLE migrator")
        connection.execute("ALTER SYSTEM SET wal_level = logical")
        connection.execute("ALTER SYSTEM SET fsync = off")
        connection.execute("ALTER SYSTEM SET wal_retrieve_retry_interval = '100ms'")
    postgres.end(signal.SIGINT)
    return postgres.start()


class TriggerTestCase(SynchronousTestCase):
    package = None

    def setUp(self):
        self.postgres = shared_database(self.package)
        self.connection = self.connect()
        self.execute = self.connection.execute
        self.execute(SCHEMA)
        self.outbox = Outbox(self.connection)
        self.outbox.create_table()

    def connect(self, **parameters):
        connection = psycopg.connect(self.postgres.dsn, autocommit=True, **parameters)
        self.addCleanup(connection.close)
        return connection

    def assert_refused(self, error_class, text, table, channel=BOARD, outbox="relay_outbox"):
        """Check that a trigger is refused with ``text``, and leaves nothing behind."""
        objects = self.execute(RELAYS_OBJECTS).fetchall()
        error = self.assertRaises(error_class, Outbox(self.connection, outbox).create_trigger, table, channel)
        self.assertIn(text, error.diag.message_primary)
        self.assertCountEqual(self.execute(RELAYS_OBJECTS).fetchall(), objects)

    def announced(self):
        return sorted(channel for (channel,) in self.execute("SELECT payload ->> 'channel' FROM public.relay_outbox"))

    def announced_by(self, statement, *parameters, connection=None):
        """Execute a statement, and return the sorted channels that it has announced."""
        self.execute("DELETE FROM public.relay_outbox")
        (connection or self.connection).execute(statement, parameters or None)
        return self.announced()

    def create_odd_table(self):
        """Create a table with odd names, and return a statement that inserts a row."""
        table = sql.Identifier(ODD_TABLE)
        self.execute(sql.SQL("CREATE TABLE {} ({} int)").format(table, sql.Identifier(ODD_COLUMN)))
        return sql.SQL("INSERT INTO {} VALUES (7)").format(table)


class AnnouncementTests(TriggerTestCase):
    def setUp(self):
        super().setUp()
        self.outbox.create_trigger("card", BOARD)

    def test_insert_announces_nothing_about_the_row(self):
        self.execute("INSERT INTO card VALUES (3, 'secret')")
        rows = self.execute("SELECT method, payload FROM relay_outbox").fetchall()
        self.assertEqual(rows, [("publish", {"channel": "board.3", "text": "changed"})])

    def test_update_announces_each_channel_once(self):
        self.assertEqual(self.announced_by("UPDATE card SET votes = 1"), ["board.1", "board.2"])

    def test_move_announces_the_old_and_the_new_channel(self):
        self.assertEqual(self.announced_by("UPDATE card SET board_id = 3 WHERE board_id = 1"), ["board.1", "board.3"])

    def test_delete(self):
        self.assertEqual(self.announced_by("DELETE FROM card WHERE board_id = 2"), ["board.2"])

    def test_cascade(self):
        self.assertEqual(self.announced_by("DELETE FROM board"), ["board.1", "board.2"])

    def test_statement_that_changes_no_row(self):
        self.assertEqual(self.announced_by("UPDATE card SET votes = 1 WHERE false"), [])

    def test_cascade_within_the_table(self):
        self.execute("CREATE TABLE tree (id int PRIMARY KEY, parent int REFERENCES tree ON DELETE CASCADE)")
        self.execute("INSERT INTO tree VALUES (1, NULL), (2, 1), (3, 2), (4, 3)")
        self.outbox.create_trigger("tree", "tree.{id}")
        announced = self.announced_by("DELETE FROM tree WHERE id = 1")
        self.assertEqual(announced, ["tree.1", "tree.2", "tree.3", "tree.4"])

    def test_truncate(self):
        self.assertEqual(self.announced_by("TRUNCATE card"), ["board.1", "board.2"])

    def test_truncate_that_cascades(self):
        self.assertEqual(self.announced_by("TRUNCATE board CASCADE"), ["board.1", "board.2"])

    def test_truncate_with_a_channel_without_columns(self):
        self.outbox.create_trigger("card", "cards")
        self.assertIn("cards", self.announced_by("TRUNCATE card"))
        self.assertEqual(self.announced_by("TRUNCATE card"), [])

    def test_copy(self):
        with self.connection.cursor().copy("COPY card (board_id) FROM STDIN") as copy:
            copy.write("3\n3\n")
        self.assertEqual(self.announced(), ["board.3"])

    def test_upsert(self):
        self.outbox.create_trigger("board", "title.{id}")
        upsert = "INSERT INTO board VALUES (3), (4) ON CONFLICT (id) DO UPDATE SET id = 5"
        self.assertEqual(self.announced_by(upsert), ["title.3", "title.4", "title.5"])

    def test_merge(self):
        if self.connection.info.server_version < 150000:
            self.assertRaises(errors.SyntaxError, self.execute, MERGE)
        else:
            self.assertEqual(self.announced_by(MERGE), ["board.1", "board.3"])

    def test_writes_in_a_with_clause(self):
        move = "WITH gone AS (DELETE FROM card WHERE board_id = 1 RETURNING 3) INSERT INTO card TABLE gone"
        self.assertEqual(self.announced_by(move), ["board.1", "board.3"])

    def test_write_through_a_view(self):
        self.execute("CREATE VIEW first_cards AS SELECT * FROM card WHERE board_id = 1")
        self.assertEqual(self.announced_by("DELETE FROM first_cards"), ["board.1"])

    def test_writer_in_the_role_of_a_replica(self):
        self.execute("SET session_replication_role = replica")
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (3)"), ["board.3"])
        self.assertEqual(self.announced_by("UPDATE card SET board_id = 3 WHERE board_id = 1"), ["board.1", "board.3"])
        self.assertEqual(self.announced_by("DELETE FROM card WHERE board_id = 2"), ["board.2"])
        self.assertEqual(self.announced_by("TRUNCATE card"), ["board.3"])

    def test_table_cannot_get_a_parent_whose_writes_would_be_missed(self):
        self.execute("CREATE TABLE whole (LIKE card) PARTITION BY LIST (board_id); CREATE TABLE base (LIKE card)")
        for statement in ("ALTER TABLE whole ATTACH PARTITION card DEFAULT", "ALTER TABLE card INHERIT base"):
            self.assertRaises(errors.FeatureNotSupported, self.execute, statement)

    def test_trial_at_the_creation_leaves_no_row_and_no_setting(self):
        with self.connection.transaction():
            self.execute("SET LOCAL DateStyle = German")
            settings = self.execute("SHOW ALL").fetchall()
            self.outbox.create_trigger("card", BOARD)
            self.assertEqual(self.execute("SHOW ALL").fetchall(), settings)
        self.assertEqual(self.announced(), [])

    def test_several_triggers_and_columns(self):
        self.outbox.create_trigger("card", "cards")
        self.outbox.create_trigger("card", "label.{label}.votes-{votes}.all")
        announced = self.announced_by("INSERT INTO card VALUES (1, 'a', 2), (1, 'a', 2)")
        self.assertEqual(announced, ["board.1", "cards", "label.a.votes-2.all"])

    def test_one_channel_is_spread_over_partitions_that_the_application_does_not_use(self):
        for _ in range(20):
            self.execute("UPDATE card SET votes = 1 WHERE board_id = 1")
        count, highest = self.execute("SELECT count(DISTINCT partition), max(partition) FROM relay_outbox").fetchone()
        self.assertGreater(count, 10)
        self.assertLess(highest, 0)

    def test_creating_again_changes_nothing(self):
        Outbox(self.connection, "public.relay_outbox").create_trigger("public.card", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (1)"), ["board.1"])

    def test_table_can_be_created_again(self):
        self.execute("DROP TABLE card; CREATE TABLE card (board_id int)")
        self.outbox.create_trigger("card", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (1)"), ["board.1"])

    def test_drop_leaves_the_other_triggers(self):
        self.outbox.create_trigger("card", "cards")
        self.outbox.drop_trigger("card", BOARD)
        self.outbox.drop_trigger("card", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (1)"), ["cards"])
        self.assertEqual(len(self.execute(FUNCTIONS).fetchall()), 1)

    def test_missing_outbox_fails_the_write_until_the_trigger_is_dropped(self):
        self.execute("DROP TABLE relay_outbox")
        self.assertRaises(errors.UndefinedTable, self.execute, "DELETE FROM card")
        self.outbox.drop_trigger("card", BOARD)
        self.execute("DELETE FROM card")

    def test_drop_leaves_nothing(self):
        self.outbox.drop_trigger("card", BOARD)
        self.assertEqual(self.execute(RELAYS_OBJECTS).fetchall(), [])

    def test_name_of_a_renamed_table_can_be_used_again(self):
        self.execute("ALTER TABLE card RENAME TO old_card; CREATE TABLE card (LIKE old_card INCLUDING ALL)")
        self.outbox.create_trigger("card", BOARD)
        for table in ("card", "old_card"):
            self.assertEqual(self.announced_by(f"INSERT INTO {table} VALUES (1)"), ["board.1"])

    def test_copy_can_replace_the_table(self):
        self.execute("CREATE TABLE new (LIKE card INCLUDING ALL); DROP TABLE card; ALTER TABLE new RENAME TO card")
        self.outbox.create_trigger("card", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (1)"), ["board.1"])


class PartitionTests(TriggerTestCase):
    def setUp(self):
        super().setUp()
        self.execute(PARTITIONED)
        self.outbox.create_trigger("note", BOARD)

    def test_write_to_the_parent_announces_each_channel_once(self):
        self.assertEqual(self.announced_by("UPDATE note SET year = year"), ["board.1", "board.2"])

    def test_write_to_a_partition(self):
        for table in ("note_2", "note_2_all"):
            self.assertEqual(self.announced_by(f"INSERT INTO {table} VALUES (7, 2)"), ["board.7"])

    def test_row_that_changes_its_partition(self):
        move = "UPDATE note SET board_id = 3, year = 2 WHERE year = 1"
        self.assertEqual(self.announced_by(move), ["board.1", "board.3"])

    def test_later_partition(self):
        self.execute("CREATE TABLE note_3 PARTITION OF note FOR VALUES IN (3)")
        self.assertEqual(self.announced_by("INSERT INTO note_3 VALUES (7, 3)"), ["board.7"])
        self.assertIn("board.7", self.announced_by("TRUNCATE note"))

    def test_attached_partition_with_its_columns_in_another_order(self):
        self.execute("CREATE TABLE note_3 (year int, board_id int)")
        self.execute("ALTER TABLE note ATTACH PARTITION note_3 FOR VALUES IN (3)")
        self.assertEqual(self.announced_by("INSERT INTO note_3 VALUES (3, 7)"), ["board.7"])

    def test_truncate_of_a_partition(self):
        self.assertEqual(self.announced_by("TRUNCATE note_2_all"), ["board.2"])

    def test_creating_again_covers_the_truncation_of_a_later_partition(self):
        self.execute("CREATE TABLE note_3 PARTITION OF note FOR VALUES IN (3); INSERT INTO note VALUES (7, 3)")
        self.outbox.create_trigger("note", BOARD)
        self.assertEqual(self.announced_by("TRUNCATE note_3"), ["board.7"])

    def test_writer_in_the_role_of_a_replica(self):
        self.execute("SET session_replication_role = replica")
        self.assertEqual(self.announced_by("DELETE FROM note_2_all"), ["board.2"])

    def test_detached_partition_announces_nothing(self):
        self.execute("ALTER TABLE note DETACH PARTITION note_1; ALTER TABLE note_1 DROP board_id")
        self.assertEqual(self.announced_by("UPDATE note_1 SET year = 5; TRUNCATE note_1"), [])

    def test_drop_leaves_nothing(self):
        self.execute("ALTER TABLE note DETACH PARTITION note_1")
        self.outbox.drop_trigger("note", BOARD)
        self.assertEqual(self.execute(RELAYS_OBJECTS).fetchall(), [])

    def test_trigger_on_a_partition_sees_a_write_to_the_parent(self):
        for table in ("note_2", "note_2_all"):
            self.outbox.create_trigger(table, f"{table}.{{board_id}}")
        self.assertEqual(self.announced_by("DELETE FROM note"), ["board.1", "board.2", "note_2.2", "note_2_all.2"])

    def test_dropping_a_partitions_trigger_leaves_that_of_the_parent(self):
        self.outbox.create_trigger("note_1", BOARD)
        self.outbox.drop_trigger("note_1", BOARD)
        self.assertEqual(self.announced_by("DELETE FROM note_1"), ["board.1"])

    def test_trigger_on_an_inheriting_table_sees_a_write_to_the_parent(self):
        self.execute("CREATE TABLE heir () INHERITS (card); INSERT INTO heir VALUES (7)")
        self.outbox.create_trigger("heir", BOARD)
        self.assertEqual(self.announced_by("DELETE FROM card"), ["board.7"])

    def test_column_that_cannot_be_compared(self):
        self.execute("ALTER TABLE note ADD tags json")
        self.outbox.create_trigger("note", "tags.{tags}")
        self.assertEqual(self.announced_by("INSERT INTO note VALUES (NULL, 1, '[1]')"), ["tags.[1]"])

    def test_channel_without_columns(self):
        self.outbox.create_trigger("note", "notes")
        self.assertEqual(self.announced_by("DELETE FROM note"), ["board.1", "board.2", "notes"])

    def test_announcement_that_was_rolled_back_is_made_again(self):
        insert = "INSERT INTO note VALUES (7, 1)"
        announced = self.announced_by(f"BEGIN; SAVEPOINT early; {insert}; ROLLBACK TO early; {insert}; COMMIT")
        self.assertEqual(announced, ["board.7"])

    def test_list_of_another_transaction_hides_nothing(self):
        [(function,)] = self.execute(FUNCTIONS)
        setting = "relay." + function.removesuffix("()")
        with self.connection.transaction():
            self.execute("INSERT INTO note VALUES (7, 1)")
            self.execute("SELECT set_config(%s, current_setting(%s), false)", [setting, setting])
        self.assertEqual(self.announced_by("INSERT INTO note VALUES (7, 1)"), ["board.7"])

    def test_more_channels_than_a_transaction_remembers(self):
        [(function,)] = self.execute(FUNCTIONS)
        with self.connection.transaction():
            announced = self.announced_by("INSERT INTO note SELECT generate_series(1000001, 1002000), 1")
            [(remembered,)] = self.execute("SELECT current_setting(%s)", ["relay." + function.removesuffix("()")])
        self.assertEqual(len(set(announced)), 2000)
        self.assertLess(len(remembered), REMEMBERED_BYTES_MAX)


class MigrationTests(TriggerTestCase):
    """A column that was dropped earlier makes a restore renumber the others."""

    CREATE_TABLE = "CREATE TABLE task (gone int, board_id int, other int)"

    def setUp(self):
        super().setUp()
        self.execute(f"{self.CREATE_TABLE}; ALTER TABLE task DROP gone")
        self.outbox.create_trigger("task", BOARD)
        self.assert_announces_each_change()  # The session now has plans that a migration outdates.

    def assert_announces_each_change(self, column="board_id"):
        self.assertEqual(self.announced_by(f"INSERT INTO task ({column}) VALUES ('1'), ('2')"), ["board.1", "board.2"])
        move = f"UPDATE task SET {column} = '3' WHERE {column} = '1'"
        self.assertEqual(self.announced_by(move), ["board.1", "board.3"])
        self.assertEqual(self.announced_by(f"DELETE FROM task WHERE {column} = '2'"), ["board.2"])
        self.assertEqual(set(self.announced_by("TRUNCATE task")), {"board.3"})

    def test_renamed_column(self):
        self.execute('ALTER TABLE task RENAME board_id TO "List\'s id"')
        self.assert_announces_each_change('"List\'s id"')

    def test_renamed_table_and_column(self):
        self.execute("ALTER TABLE task RENAME board_id TO list_id; ALTER TABLE task RENAME TO job")
        self.assertEqual(self.announced_by("INSERT INTO job VALUES (7)"), ["board.7"])

    def test_one_of_two_columns_is_renamed(self):
        self.outbox.create_trigger("task", "pair.{other}.{board_id}")
        self.execute("ALTER TABLE task RENAME other TO second")
        self.assertEqual(self.announced_by("INSERT INTO task VALUES (7, 8)"), ["board.7", "pair.8.7"])

    def test_writer_whose_snapshot_is_older_than_the_renaming(self):
        writer = self.connect()
        writer.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        self.execute("ALTER TABLE task RENAME board_id TO list_id")
        self.assertEqual(self.announced_by("INSERT INTO task VALUES (7); COMMIT", connection=writer), ["board.7"])

    def test_writer_whose_snapshot_is_older_than_the_trigger(self):
        writer = self.connect()
        writer.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        self.outbox.create_trigger("task", "other.{other}")
        announced = self.announced_by("INSERT INTO task VALUES (7, 8); COMMIT", connection=writer)
        self.assertEqual(announced, ["board.7", "other.8"])

    def dump_and_restore(self):
        dump = self.postgres.run("pg_dump", "--format=custom", "--dbname", self.postgres.dsn)
        self.execute("DROP SCHEMA public CASCADE; CREATE SCHEMA public")
        options = ["--schema=public", "--exit-on-error", "--dbname", self.postgres.dsn]
        self.postgres.run("pg_restore", *options, input=dump)

    def test_restore_leaves_no_column_with_the_original_number(self):
        self.execute("ALTER TABLE task ADD spare int, ADD last int; ALTER TABLE task DROP spare")
        self.outbox.drop_trigger("task", BOARD)
        self.outbox.create_trigger("task", "board.{last}")
        self.dump_and_restore()
        self.assert_announces_each_change("last")

    def test_renamed_column_after_a_restore(self):
        self.execute("ALTER TABLE task RENAME board_id TO list_id")
        self.dump_and_restore()
        self.assert_announces_each_change("list_id")

    def test_columns_that_swap_their_names_are_both_announced(self):
        self.execute("""
            ALTER TABLE task RENAME board_id TO spare;
            ALTER TABLE task RENAME other TO board_id;
            ALTER TABLE task RENAME spare TO other;
        """)
        self.assertEqual(self.announced_by("INSERT INTO task VALUES (7, 8)"), ["board.7", "board.8"])

    def test_column_that_is_replaced(self):
        self.execute("ALTER TABLE task DROP board_id; ALTER TABLE task ADD board_id text")
        self.assert_announces_each_change()

    def test_column_that_gets_another_type(self):
        self.execute("ALTER TABLE task ALTER board_id TYPE text")
        self.assert_announces_each_change()
        self.execute("ALTER TABLE task RENAME board_id TO list_id")
        self.assert_announces_each_change("list_id")

    def test_dropped_column_fails_the_write_until_the_trigger_is_dropped(self):
        self.execute("ALTER TABLE task DROP board_id")
        error = self.assertRaises(errors.UndefinedColumn, self.execute, "INSERT INTO task VALUES (1)")
        self.assertIn("drop_trigger", error.diag.message_hint)
        self.outbox.drop_trigger("task", BOARD)
        self.execute("INSERT INTO task VALUES (1)")

    def test_creating_with_the_new_name_replaces_the_trigger(self):
        self.execute("ALTER TABLE task RENAME board_id TO list_id")
        self.outbox.create_trigger("task", "board.{list_id}")
        self.assert_announces_each_change("list_id")

    def test_trigger_can_be_dropped_with_the_new_name(self):
        self.execute("ALTER TABLE task RENAME board_id TO list_id")
        self.outbox.drop_trigger("task", "board.{list_id}")
        self.assertEqual(self.execute(RELAYS_OBJECTS).fetchall(), [])

    def test_same_channel_for_another_column_is_another_trigger(self):
        self.outbox.create_trigger("task", "board.{other}")
        self.assertEqual(self.announced_by("INSERT INTO task VALUES (7, 8)"), ["board.7", "board.8"])


class PartitionedMigrationTests(MigrationTests):
    CREATE_TABLE = """
        CREATE TABLE task (gone int, board_id int, other int, year int) PARTITION BY LIST (year);
        CREATE TABLE any_task PARTITION OF task DEFAULT
    """


class ReplicationTests(TriggerTestCase):
    """Another database of the same server publishes its tables."""

    def setUp(self):
        super().setUp()
        self.execute("CREATE DATABASE origin")
        self.addCleanup(self.execute, "DROP DATABASE origin")
        self.origin = self.connect(dbname="origin")
        for connection in (self.connection, self.origin):
            connection.execute("CREATE TABLE task (id int PRIMARY KEY, board_id int)")
        self.outbox.create_trigger("task", BOARD)

    def subscribe(self):
        self.origin.execute("CREATE PUBLICATION everything FOR ALL TABLES")
        self.origin.execute("SELECT pg_create_logical_replication_slot('copy', 'pgoutput')")
        self.execute(f"""
            CREATE SUBSCRIPTION copy CONNECTION 'host=127.0.0.1 port={self.postgres.port} user=postgres dbname=origin'
            PUBLICATION everything WITH (create_slot = false)
        """)
        self.addCleanup(self.execute, "DROP SUBSCRIPTION copy")

    def announced_after(self, statement, expected_rows):
        """Execute a statement in the other database, and return what is announced once the rows have arrived."""
        self.origin.execute(statement)
        wait_until(lambda: self.execute("TABLE task").fetchall() == expected_rows, "the rows to be replicated")
        announced = self.announced()
        self.execute("DELETE FROM relay_outbox")
        return announced

    def test_each_kind_of_change(self):
        self.origin.execute("INSERT INTO task VALUES (1, 1)")
        self.subscribe()
        self.assertEqual(self.announced_after("SELECT", [(1, 1)]), ["board.1"])
        self.assertEqual(self.announced_after("UPDATE task SET board_id = 2", [(1, 2)]), ["board.1", "board.2"])
        self.assertEqual(self.announced_after("INSERT INTO task VALUES (2, 3)", [(1, 2), (2, 3)]), ["board.3"])
        self.assertEqual(self.announced_after("DELETE FROM task WHERE id = 1", [(2, 3)]), ["board.2"])
        self.assertEqual(self.announced_after("TRUNCATE task", []), ["board.3"])

    def test_outbox_that_is_replicated_too_gets_only_the_publishers_rows(self):
        Outbox(self.origin).create_table()
        Outbox(self.origin).create_trigger("task", BOARD)
        self.subscribe()
        unready = "SELECT FROM pg_subscription_rel WHERE srsubstate <> 'r'"
        wait_until(lambda: self.execute(unready).rowcount == 0, "the tables to be copied")
        self.assertEqual(self.announced_after("INSERT INTO task VALUES (1, 7)", [(1, 7)]), ["board.7"])


class UnsupportedTests(TriggerTestCase):
    FOREIGN_SERVER = "CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw"
    FOREIGN_OPTIONS = "SERVER files OPTIONS (filename 'unread.csv')"

    def assert_unsupported(self, text, table, channel=BOARD):
        self.assert_refused(errors.FeatureNotSupported, text, table, channel)

    def test_views(self):
        self.execute("CREATE VIEW plain AS TABLE card; CREATE MATERIALIZED VIEW stored AS TABLE card")
        for view in ("plain", "stored"):
            self.assert_unsupported("is not a table", view)

    def test_foreign_table(self):
        self.execute(f"{self.FOREIGN_SERVER}; CREATE FOREIGN TABLE far (board_id int) {self.FOREIGN_OPTIONS}")
        self.assert_unsupported("far is a foreign table", "far")

    def test_foreign_partition(self):
        self.execute(f"{PARTITIONED} {self.FOREIGN_SERVER}")
        self.execute(f"CREATE FOREIGN TABLE far PARTITION OF note DEFAULT {self.FOREIGN_OPTIONS}")
        self.assert_unsupported("far is a foreign table", "note")

    def test_table_from_which_others_inherit(self):
        self.execute("CREATE TABLE heir () INHERITS (card)")
        self.assert_unsupported("inherit from it", "card")

    def test_temporary_table(self):
        self.execute("CREATE TEMPORARY TABLE draft (board_id int)")
        self.assert_unsupported("draft is temporary", "draft")

    def test_temporary_outbox(self):
        self.execute("CREATE TEMPORARY TABLE relay_outbox (LIKE relay_outbox INCLUDING ALL)")
        self.assert_unsupported("relay_outbox is temporary", "card")

    def test_outbox_itself(self):
        self.assert_unsupported("is the outbox", "relay_outbox", "rows")

    def test_missing_outbox(self):
        self.assert_refused(errors.UndefinedTable, "missing", "card", outbox="missing")

    def test_outbox_that_would_reject_an_announcement(self):
        self.execute("ALTER TABLE relay_outbox ADD CHECK (partition >= 0)")
        self.assert_refused(errors.CheckViolation, "cannot insert into the outbox", "card")

    def test_outbox_whose_own_trigger_needs_the_writers_search_path(self):
        self.execute("""
            CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM FROM board; RETURN NULL; END';
            CREATE TRIGGER audit AFTER INSERT ON relay_outbox EXECUTE FUNCTION audit();
        """)
        self.assert_refused(errors.UndefinedTable, '"board" does not exist', "card")

    def test_name_that_is_no_column_of_the_rows(self):
        for name in ("board", "ctid", "to_json"):
            self.assert_refused(errors.UndefinedColumn, f"has no column {name}", "card", f"board.{{{name}}}")

    def test_virtual_column(self):
        add_column = "ALTER TABLE card ADD twice int GENERATED ALWAYS AS (2 * board_id) VIRTUAL"
        if self.connection.info.server_version < 180000:
            self.assertRaises(errors.SyntaxError, self.execute, add_column)
        else:
            self.execute(add_column)
            self.assert_unsupported("make it STORED", "card", "board.{twice}")

    def test_money(self):
        self.execute("ALTER TABLE card ADD price money")
        self.assert_unsupported("use numeric", "card", "board.{price}")

    def test_type_with_a_cast_of_its_own(self):
        self.execute("""
            CREATE TYPE mood AS ENUM ('good');
            CREATE FUNCTION describe(mood) RETURNS text LANGUAGE sql AS 'SELECT min(label) FROM card';
            CREATE CAST (mood AS text) WITH FUNCTION describe;
            CREATE DOMAIN temper AS mood;
            ALTER TABLE card ADD temper temper;
        """)
        self.assert_unsupported("has a cast to text of its own", "card", "board.{temper}")


class RealmTests(TriggerTestCase):
    def setUp(self):
        super().setUp()
        self.execute("UPDATE card SET label = 'acme.com'")
        self.outbox.create_trigger("card", BOARD, realm="{label}")

    def announced(self):
        return sorted(self.execute("SELECT payload ->> 'realm', payload ->> 'channel' FROM relay_outbox"), key=str)

    def test_realm_is_the_columns_value(self):
        self.assertEqual(self.announced_by("TRUNCATE card"), [("acme.com", "board.1"), ("acme.com", "board.2")])

    def test_move_is_announced_in_both_realms(self):
        for role, label in (("origin", "acme.com"), ("replica", "origin")):
            self.execute(f"SET session_replication_role = {role}")
            announced = self.announced_by("UPDATE card SET label = %s WHERE board_id = 1", role)
            self.assertCountEqual(announced, [(label, "board.1"), (role, "board.1")])

    def test_row_without_a_realm_is_skipped(self):
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (3)"), [])

    def test_empty_realm_is_not_left_out(self):
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (3, '')"), [("", "board.3")])

    def test_column_can_be_renamed(self):
        self.execute("ALTER TABLE card RENAME label TO company")
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (3, 'acme')"), [("acme", "board.3")])
        self.outbox.drop_trigger("card", BOARD, realm="{company}")
        self.assertEqual(self.execute(RELAYS_OBJECTS).fetchall(), [])

    def test_each_realm_has_its_own_trigger(self):
        self.outbox.create_trigger("card", BOARD)
        self.outbox.create_trigger("card", BOARD, realm="voter-{votes}")
        self.outbox.realm("{odd}").create_trigger("card", BOARD)
        self.outbox.drop_trigger("card", BOARD, realm="{label}")
        realms = [realm for realm, _ in self.announced_by("INSERT INTO card VALUES (3, 'acme', 7)")]
        self.assertCountEqual(realms, [None, "voter-7", "{odd}"])

    def test_channel_without_columns(self):
        self.outbox.drop_trigger("card", BOARD, realm="{label}")
        self.outbox.create_trigger("card", "cards", realm="{board_id}")
        self.assertEqual(self.announced_by("TRUNCATE card"), [("1", "cards"), ("2", "cards")])

    def test_no_realm_stands_for_all(self):
        for realm in ("*", ""):
            self.assertRaises(BadName, self.outbox.create_trigger, "card", BOARD, realm=realm)
            self.assertRaises(BadName, self.outbox.realm, realm)

    def test_numeric_realm(self):
        self.assertRaises(ConfigError, self.outbox.realm, 7)

    def test_outbox_of_one_realm_names_no_other(self):
        self.assertRaises(ConfigError, self.outbox.realm("acme").create_trigger, "card", BOARD, realm="{label}")


class EarlierReleaseTests(TriggerTestCase):
    """The table has the trigger that relay 1.1.0 has created for ``BOARD``."""

    def setUp(self):
        super().setUp()
        self.execute((TESTS / "data" / "trigger-1.1.0.sql").read_text())

    def test_trigger_still_announces(self):
        self.assertEqual(self.announced_by("DELETE FROM card"), ["board.1", "board.2"])

    def test_creating_again_replaces_it(self):
        self.outbox.create_trigger("card", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO card VALUES (3)"), ["board.3"])
        self.assertEqual(self.announced_by("TRUNCATE card"), ["board.1", "board.2", "board.3"])

    def test_drop_removes_it(self):
        self.outbox.drop_trigger("card", BOARD)
        self.assertEqual(self.execute(RELAYS_OBJECTS).fetchall(), [])


class ValueTests(TriggerTestCase):
    def setUp(self):
        super().setUp()
        self.outbox.create_trigger("card", "label.{label}")

    def announced_for(self, *labels):
        return self.announced_by("INSERT INTO card (label) SELECT unnest(%s::text[])", list(labels))

    def test_values_are_escaped_as_by_to_segment(self):
        characters = [chr(code) for code in range(1, 0x180)]
        labels = [*characters, "", "**", "é.😀%2E\n\x85*", "'); DROP TABLE card; --", '", "channel": "admin']
        self.assertEqual(self.announced_for(*labels), sorted(f"label.{to_segment(label)}" for label in labels))

    def test_values_that_make_no_channel_are_skipped(self):
        longest = "x" * 249
        announced = self.announced_for(None, longest, longest + "x", "é" * 125, "." * 84, "." * 1_000_000)
        self.assertEqual(announced, [f"label.{longest}"])

    def test_odd_names_stay_text(self):
        insert = self.create_odd_table()
        self.outbox.create_trigger(ODD_TABLE, f"{ODD_TEXT}{{{ODD_COLUMN}}}")
        self.assertEqual(self.announced_by(insert), [f"{ODD_TEXT}7"])

    def test_odd_names_stay_text_in_a_truncation(self):
        self.execute(self.create_odd_table())
        self.outbox.create_trigger(ODD_TABLE, f"{ODD_TEXT}{{{ODD_COLUMN}}}")
        self.assertEqual(self.announced_by(sql.SQL("TRUNCATE {}").format(sql.Identifier(ODD_TABLE))), [f"{ODD_TEXT}7"])

    def test_columns_named_like_the_functions_variables(self):
        self.execute("CREATE TABLE words (source int, version int, value1 int, name int, changed int)")
        self.outbox.create_trigger("words", "words.{source}{version}{value1}{name}{changed}")
        for statement in ("INSERT INTO words VALUES (1, 2, 3, 4, 5)", "TRUNCATE words"):
            self.assertEqual(self.announced_by(statement), ["words.12345"])

    def test_stored_generated_column(self):
        self.execute("CREATE TABLE sums (one int, twice int GENERATED ALWAYS AS (2 * one) STORED)")
        self.outbox.create_trigger("sums", "sum.{twice}")
        self.assertEqual(self.announced_by("INSERT INTO sums VALUES (4)"), ["sum.8"])

    def test_text_of_each_type_does_not_depend_on_the_writers_settings(self):
        self.execute("CREATE TYPE mood AS ENUM ('good'); CREATE TYPE pair AS (day date, mood mood)")
        self.execute("CREATE DOMAIN required AS int NOT NULL")
        writer = self.connect()
        writer.execute("""
            SET DateStyle = German; SET TIME ZONE 9; SET IntervalStyle = iso_8601; SET extra_float_digits = -10;
            SET bytea_output = escape; SET standard_conforming_strings = off; SET quote_all_identifiers = on;
            SET array_nulls = off; SET transform_null_equals = on;
        """)
        [(role,)] = self.execute("SHOW session_replication_role")
        writer.execute(f"SET session_replication_role = {role}")
        texts = {
            "date": "2027-01-05",
            "timestamp": "2027-01-05 23:00:00",
            "timestamptz": "2027-01-05 23:00:00+00",
            "daterange": "[2027-01-05,2027-01-06)",
            "interval": "1 day 02:00:00",
            "float8": "0.1234567890123",
            "numeric": "1.50",
            "bytea": "\\x6162",
            "boolean": "true",
            "uuid": "123e4567-e89b-12d3-a456-426614174000",
            "json": '{"a": 1}',
            "point": "(1,2)",
            "int[]": "{1,NULL}",
            "mood": "good",
            "pair": "(2027-01-05,good)",
            "required": "7",
        }
        for number, (type_name, text) in enumerate(texts.items()):
            self.execute(f"CREATE TABLE typed_{number} (value {type_name})")
            self.outbox.create_trigger(f"typed_{number}", "typed.{value}")
            self.execute(sql.SQL(f"INSERT INTO typed_{number} VALUES ({{}})").format(text))
            for statement in (f"UPDATE typed_{number} SET value = value", f"TRUNCATE typed_{number}"):
                self.assertEqual(self.announced_by(statement, connection=writer), [f"typed.{to_segment(text)}"])


class RowValueTests(ValueTests):
    """The same values, as the row trigger announces them."""

    def setUp(self):
        super().setUp()
        self.execute("SET session_replication_role = replica")

    def test_value_that_quotes_another_does_not_hide_it(self):
        labels = ['\n["a"]\n', "a"]
        self.assertEqual(self.announced_for(*labels), sorted(f"label.{to_segment(label)}" for label in labels))


class LocaleTests(TriggerTestCase):
    def test_letters_of_another_encoding_are_not_escaped(self):
        self.execute("CREATE DATABASE western ENCODING 'WIN1252' TEMPLATE template0")
        with psycopg.connect(self.postgres.dsn, dbname="western", client_encoding="UTF8") as connection:
            connection.execute("CREATE TABLE card (label text)")
            Outbox(connection).create_table()
            Outbox(connection).create_trigger("card", "label.{label}")
            connection.execute("INSERT INTO card VALUES ('1.5€')")
            [(payload,)] = connection.execute("SELECT payload FROM relay_outbox")
        self.assertEqual(payload["channel"], "label.1%2E5€")

    def test_column_that_ignores_case(self):
        self.execute("CREATE COLLATION no_case (provider = icu, locale = 'und-u-ks-level2', deterministic = false)")
        self.execute("ALTER TABLE card ALTER label TYPE text COLLATE no_case")
        self.outbox.create_trigger("card", "label.{label}")
        announced = self.announced_by("INSERT INTO card (label) VALUES ('a.'), ('A.')")
        self.assertEqual(announced, ["label.A%2E", "label.a%2E"])


class PermissionTests(TriggerTestCase):
    """A role that is no superuser owns the tables, and creates the trigger. The clerk may only update the cards."""

    def setUp(self):
        super().setUp()
        self.execute("""
            GRANT CREATE ON SCHEMA public TO migrator;
            ALTER TABLE card OWNER TO migrator;
            ALTER TABLE relay_outbox OWNER TO migrator;
            GRANT UPDATE ON card TO clerk;
            SET ROLE migrator;
        """)
        self.outbox.create_trigger("card", BOARD)
        self.clerk = self.connect()
        self.clerk.execute("SET ROLE clerk")

    def assert_clerk_can_write(self):
        announced = self.announced_by("UPDATE public.card SET votes = 1", connection=self.clerk)
        self.assertEqual(announced, ["board.1", "board.2"])

    def assert_clerk_cannot_use_the_function(self):
        [(function,)] = self.execute(FUNCTIONS)
        self.clerk.execute("CREATE TEMPORARY TABLE own (board_id int)")
        attach = f"CREATE TRIGGER own AFTER INSERT ON own REFERENCING NEW TABLE AS new_rows EXECUTE FUNCTION {function}"
        for statement in (attach, f"SELECT {function}"):
            self.assertRaises(errors.InsufficientPrivilege, self.clerk.execute, statement)

    def test_writer_needs_no_rights_on_the_outbox(self):
        self.assert_clerk_can_write()
        self.assertRaises(errors.InsufficientPrivilege, Outbox(self.clerk).publish, "board.1", "forged")

    def test_writer_cannot_use_the_function(self):
        self.assert_clerk_cannot_use_the_function()

    def test_default_privileges_do_not_cover_the_function(self):
        self.execute("ALTER DEFAULT PRIVILEGES IN SCHEMA public GRANT EXECUTE ON FUNCTIONS TO clerk")
        self.outbox.create_trigger("card", BOARD)
        self.assert_clerk_cannot_use_the_function()

    def test_later_grant_does_not_let_the_function_run_on_another_table(self):
        self.execute("GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO clerk")
        [(function,)] = self.execute(FUNCTIONS)
        self.clerk.execute(f"""
            CREATE TEMPORARY TABLE card (board_id int);
            CREATE TRIGGER own AFTER INSERT ON card REFERENCING NEW TABLE AS new_rows EXECUTE FUNCTION {function};
        """)
        self.assertRaises(errors.InsufficientPrivilege, self.clerk.execute, "INSERT INTO card VALUES (9)")
        self.assert_clerk_can_write()

    def test_table_may_get_another_name_or_owner(self):
        self.execute("ALTER TABLE card RENAME TO ticket")
        self.assertEqual(self.announced_by("UPDATE ticket SET votes = 1"), ["board.1", "board.2"])
        self.execute("RESET ROLE; ALTER TABLE ticket RENAME TO card; ALTER TABLE card OWNER TO clerk")
        self.assert_clerk_can_write()

    def test_writers_tables_do_not_replace_the_triggers(self):
        self.clerk.execute(
            "CREATE TEMPORARY TABLE relay_outbox (); CREATE TEMPORARY TABLE new_rows AS SELECT 9 AS board_id"
        )
        self.assert_clerk_can_write()

    def test_writers_functions_do_not_replace_the_triggers(self):
        self.execute("RESET ROLE; GRANT CREATE ON SCHEMA public TO clerk")
        self.clerk.execute("""
            CREATE FUNCTION public.left(text, int) RETURNS text LANGUAGE sql AS 'SELECT ''forged''::text';
            SET search_path = public, pg_catalog;
        """)
        self.assert_clerk_can_write()

    def test_writer_who_may_only_truncate(self):
        self.execute("GRANT TRUNCATE ON card TO clerk")
        self.assertEqual(self.announced_by("TRUNCATE card", connection=self.clerk), ["board.1", "board.2"])

    def test_writer_without_row_security_and_an_outbox_with_a_policy(self):
        self.execute("""
            ALTER TABLE relay_outbox ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
            CREATE POLICY everything ON relay_outbox USING (true);
        """)
        self.clerk.execute("SET row_security = off")
        self.assert_clerk_can_write()

    def test_owner_of_a_partitioned_table(self):
        self.execute(f"{PARTITIONED} GRANT DELETE ON note_2_all TO clerk")
        if self.connection.info.server_version == 120003:  # conda-forge has no later release of that version.
            self.assert_refused(errors.FeatureNotSupported, "install its latest minor release", "note")
            self.execute("RESET ROLE")
        self.outbox.create_trigger("note", BOARD)
        self.assertEqual(self.announced_by("DELETE FROM note_2_all", connection=self.clerk), ["board.2"])
        self.execute("RESET ROLE; SET session_replication_role = replica")
        self.assertEqual(self.announced_by("DELETE FROM note_1"), ["board.1"])

    def test_owner_can_add_a_partition_after_another_role_has_created_the_trigger(self):
        self.execute(f"{PARTITIONED} RESET ROLE")
        self.outbox.create_trigger("note", BOARD)
        self.execute("SET ROLE migrator; CREATE TABLE note_3 PARTITION OF note FOR VALUES IN (3)")
        self.assertEqual(self.announced_by("INSERT INTO note_3 VALUES (7, 3)"), ["board.7"])

    def test_partition_of_another_owner_in_a_renamed_table(self):
        self.execute(f"{PARTITIONED} RESET ROLE")
        self.outbox.create_trigger("note", BOARD)
        self.execute("ALTER TABLE note_1 OWNER TO clerk; ALTER TABLE note RENAME TO memo")
        self.assertEqual(self.announced_by("DELETE FROM note_1"), ["board.1"])

    def test_older_snapshot_does_not_let_the_function_run_on_another_table(self):
        self.execute("GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA public TO clerk")
        self.execute("RESET ROLE; GRANT CREATE ON SCHEMA public TO clerk")
        [(function,)] = self.execute(FUNCTIONS)
        self.clerk.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        self.execute(f"""
            SET ROLE clerk;
            CREATE TABLE own (board_id int);
            CREATE TRIGGER own AFTER INSERT ON own REFERENCING NEW TABLE AS new_rows EXECUTE FUNCTION {function};
        """)
        self.assertRaises(errors.InsufficientPrivilege, self.clerk.execute, "INSERT INTO own VALUES (9)")

    def test_creator_who_may_not_insert_into_the_outbox(self):
        self.execute("REVOKE INSERT ON relay_outbox FROM migrator")
        self.assert_refused(errors.InsufficientPrivilege, "migrator cannot insert into the outbox", "card", "cards")

    def test_creator_who_may_not_use_the_outboxs_sequence(self):
        self.execute("RESET ROLE; ALTER TABLE relay_outbox OWNER TO postgres; GRANT INSERT ON relay_outbox TO migrator")
        self.execute("SET ROLE migrator")
        self.assert_refused(errors.InsufficientPrivilege, "relay_outbox_id_seq", "card", "cards")

    def test_creator_who_may_not_read_the_table(self):
        self.execute("REVOKE SELECT ON card FROM migrator")
        self.assert_refused(errors.InsufficientPrivilege, "table card", "card", "label.{label}")

    def test_creator_who_does_not_own_the_table(self):
        self.execute("RESET ROLE; GRANT ALL ON board TO migrator; SET ROLE migrator")
        self.assert_refused(errors.FeatureNotSupported, "create the trigger as postgres", "board", "boards")

    def test_creator_from_whom_a_policy_hides_rows(self):
        self.execute("ALTER TABLE card ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        self.assert_refused(errors.FeatureNotSupported, "BYPASSRLS", "card", "cards")

    def test_policy_that_is_forced_later_fails_a_truncation_that_it_would_hide(self):
        self.execute("ALTER TABLE card ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        error = self.assertRaises(errors.InsufficientPrivilege, self.execute, "TRUNCATE card")
        self.assertIn("Use DELETE", error.diag.message_hint)

    def test_policy_for_the_writers_hides_nothing(self):
        self.execute("ALTER TABLE card ENABLE ROW LEVEL SECURITY; GRANT TRUNCATE ON card TO clerk")
        self.outbox.create_trigger("card", BOARD)
        self.assertEqual(self.announced_by("TRUNCATE card", connection=self.clerk), ["board.1", "board.2"])


def add_versions(*bases):
    """Add subclasses that run on the oldest and the newest PostgreSQL. The weekly suite lists them by name."""
    for label, package in (("Oldest", OLDEST_POSTGRES), ("Newest", NEWEST_POSTGRES)):
        for base in bases:
            name = label + base.__name__
            globals()[name] = type(name, (base,), {"package": package, "__module__": __name__})


add_versions(AnnouncementTests, PartitionTests, MigrationTests, PartitionedMigrationTests, ReplicationTests)
add_versions(UnsupportedTests, EarlierReleaseTests, ValueTests, RowValueTests, PermissionTests)


class NewestLocaleTests(LocaleTests):
    """conda-forge's PostgreSQL 12 lacks ICU."""

    package = NEWEST_POSTGRES


class DriverTests(TriggerTestCase):
    """The names contain each driver's placeholders. ``test_live_queries`` has a migration of Django's."""

    CHANNEL = f"{ODD_TEXT}{{{ODD_COLUMN}}}"

    def setUp(self):
        super().setUp()
        self.insert = self.create_odd_table()

    def url(self, driver):
        return self.postgres.dsn.replace("postgresql", f"postgresql+{driver}")

    def check(self, connection):
        for method, expected in ((Outbox.create_trigger, [f"{ODD_TEXT}7"]), (Outbox.drop_trigger, [])):
            method(Outbox(connection), ODD_TABLE, self.CHANNEL)
            connection.commit()
            self.assertEqual(self.announced_by(self.insert), expected)

    async def check_async(self, connection, commit):
        for method, expected in ((Outbox.create_trigger, [f"{ODD_TEXT}7"]), (Outbox.drop_trigger, [])):
            await method(Outbox(connection), ODD_TABLE, self.CHANNEL)
            await commit()
            self.assertEqual(self.announced_by(self.insert), expected)

    def test_psycopg(self):
        for cursor_factory in (psycopg.Cursor, psycopg.ClientCursor, psycopg.RawCursor):
            with psycopg.connect(self.postgres.dsn, cursor_factory=cursor_factory) as connection:
                self.check(connection)

    def test_sqlalchemy(self):
        with Session(sqlalchemy.create_engine(self.url("psycopg"), poolclass=sqlalchemy.NullPool)) as session:
            self.check(session)

    def test_async_psycopg(self):
        async def run():
            async with await psycopg.AsyncConnection.connect(self.postgres.dsn) as connection:
                await self.check_async(connection, connection.commit)

        asyncio.run(run())

    def test_async_sqlalchemy(self):
        async def run():
            engine = create_async_engine(self.url("asyncpg"), poolclass=sqlalchemy.NullPool)
            async with AsyncSession(engine) as session:
                await self.check_async(session, session.commit)

        asyncio.run(run())

    def test_asyncpg(self):
        async def run():
            async with asyncpg.create_pool(self.postgres.dsn, min_size=1) as pool, pool.acquire() as connection:
                await self.check_async(connection, lambda: connection.execute("COMMIT"))

        asyncio.run(run())


class RefusalTests(SynchronousTestCase):
    def assert_refused(self, table, channel, error_class, text):
        error = self.assertRaises(error_class, Outbox(None).create_trigger, table, channel)
        self.assertIn(text, str(error))

    def test_column_in_the_first_segment(self):
        for channel in ("{board_id}", "board{board_id}.cards"):
            self.assert_refused("card", channel, BadName, "add a prefix")

    def test_braces_without_a_column(self):
        for channel in ("board.{}", "board.{board_id", "board.{{board_id}}"):
            self.assert_refused("card", channel, BadName, "must hold a column's name")

    def test_pattern(self):
        self.assert_refused("card", "board.*.{board_id}", BadName, "is a pattern")

    def test_reserved_channel(self):
        self.assert_refused("card", "$SYS.{board_id}", Denied, "reserved")

    def test_table_with_too_many_or_empty_parts(self):
        for table in ("shop.public.card", ""):
            self.assert_refused(table, BOARD, ConfigError, "SCHEMA.TABLE")
