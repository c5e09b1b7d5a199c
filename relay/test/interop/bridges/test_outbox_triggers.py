"""The triggers of ``Outbox.create_trigger``, in a real PostgreSQL. No node reads the outbox."""

import asyncio
import atexit
import functools

import asyncpg
import psycopg
import sqlalchemy
from psycopg import errors, sql
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox, to_segment
from relay.errors import BadName, ConfigError, Denied
from relay.test.support.servers.postgres_process import PostgresProcess

OLDEST_POSTGRES = "postgresql=12"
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
FUNCTIONS = "SELECT oid::regprocedure::text FROM pg_proc WHERE starts_with(proname, 'relay_')"


@functools.cache
def shared_database(package):
    """Start the installed PostgreSQL, or the one in conda's ``package``."""
    postgres = PostgresProcess(package)
    atexit.register(postgres.close)
    with postgres.start().connect() as connection:
        connection.execute("CREATE ROLE clerk; CREATE ROLE migrator")
    return postgres


class TriggerTestCase(SynchronousTestCase):
    package = None

    def setUp(self):
        self.postgres = shared_database(self.package)
        self.connection = self.postgres.connect()
        self.addCleanup(self.connection.close)
        self.execute = self.connection.execute
        self.execute(SCHEMA)
        self.outbox = Outbox(self.connection)
        self.outbox.create_table()

    def announced_by(self, statement, *parameters, connection=None):
        """Execute a statement, and return the sorted channels that it has announced."""
        self.execute("DELETE FROM public.relay_outbox")
        (connection or self.connection).execute(statement, parameters or None)
        return sorted(channel for (channel,) in self.execute("SELECT payload ->> 'channel' FROM public.relay_outbox"))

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

    def test_partitioned_table(self):
        self.execute("CREATE TABLE note (board_id int) PARTITION BY LIST (board_id)")
        self.execute("CREATE TABLE other_notes PARTITION OF note DEFAULT")
        self.outbox.create_trigger("note", BOARD)
        self.assertEqual(self.announced_by("INSERT INTO note VALUES (7)"), ["board.7"])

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

    def test_missing_column_fails_the_write(self):
        self.execute("ALTER TABLE card RENAME board_id TO list_id")
        self.assertRaises(errors.UndefinedColumn, self.execute, "DELETE FROM card")

    def test_missing_column_or_outbox_fails_the_creation(self):
        self.assertRaises(errors.UndefinedColumn, self.outbox.create_trigger, "card", "board.{board}")
        self.assertRaises(errors.UndefinedTable, Outbox(self.connection, "missing").create_trigger, "card", BOARD)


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
        self.clerk = self.postgres.connect()
        self.addCleanup(self.clerk.close)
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


class OldestAnnouncementTests(AnnouncementTests):
    package = OLDEST_POSTGRES


class OldestValueTests(ValueTests):
    package = OLDEST_POSTGRES


class OldestPermissionTests(PermissionTests):
    package = OLDEST_POSTGRES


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
