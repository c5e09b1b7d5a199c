"""Connection strings for PostgreSQL, as providers and frameworks print them."""

from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.postgres_dsn import parse_dsn
from relay.errors import ConfigError

LOCATION = "ann:pw@db.example:6432/shop"
PARAMETERS = {"user": "ann", "password": "pw", "host": "db.example", "port": "6432", "dbname": "shop"}


class AcceptedTests(SynchronousTestCase):
    def test_schemes_of_frameworks(self):
        for scheme in ("postgres", "postgresql+psycopg", "postgresql+asyncpg", "postgis", "jdbc:postgresql"):
            self.assertEqual(parse_dsn(f"{scheme}://{LOCATION}").parameters, PARAMETERS, scheme)

    def test_parameters_of_other_clients_are_ignored(self):
        dsn = parse_dsn(f"postgresql://{LOCATION}?pgbouncer=true&sslmode=verify-full&serverVersion=16&charset=utf8")
        self.assertEqual(dsn.parameters, PARAMETERS | {"sslmode": "verify-full"})

    def test_schema(self):
        self.assertEqual(parse_dsn(f"postgresql://{LOCATION}?schema=my%20shop").schema, "my shop")

    def test_ssl_parameter_of_asyncpg(self):
        dsn = parse_dsn(f"postgresql+asyncpg://{LOCATION}?ssl=verify-full")
        self.assertEqual(dsn.parameters["sslmode"], "verify-full")

    def test_surrounding_whitespace(self):
        self.assertEqual(parse_dsn(f" postgresql://{LOCATION}\n").parameters, PARAMETERS)

    def test_password_with_unescaped_punctuation(self):
        for password in ("p@ss", "p@@ss@", "pa/ss", "12/ss", "p@s/s", "p@s?s", "p?a=b", "p#s:s", "100%", "[p]", "p s"):
            dsn = parse_dsn(f"postgresql://ann:{password}@db.example:6432/shop")
            self.assertEqual(dsn.parameters, PARAMETERS | {"password": password})

    def test_forms_of_libpq_keep_their_meaning(self):
        for text, parameters in (
            ("host=db password='p@s s'", {"host": "db", "password": "p@s s"}),
            ("postgresql://", {}),
            ("postgresql://ann:p%40ss@db", {"user": "ann", "password": "p@ss", "host": "db"}),
            ("postgresql://ann:12?a=b@db", {"user": "ann", "password": "12?a=b", "host": "db"}),
            ("postgresql://ann@db/shop@eu", {"user": "ann", "host": "db", "dbname": "shop@eu"}),
            ("postgresql://db:1/?user=ann@eu", {"host": "db", "port": "1", "user": "ann@eu"}),
            ("postgresql://ann@db?application_name=a@b", {"user": "ann", "host": "db", "application_name": "a@b"}),
            ("postgresql://[::1]:1,db_2:2", {"host": "::1,db_2", "port": "1,2"}),
            ("postgresql://%2Frun%2Fpostgresql/shop", {"host": "/run/postgresql", "dbname": "shop"}),
            (
                "postgresql://ann:pw@/shop?host=/run",
                {"user": "ann", "password": "pw", "dbname": "shop", "host": "/run"},
            ),
            ("postgresql://db?ssl=true", {"host": "db", "sslmode": "require"}),
        ):
            self.assertEqual(parse_dsn(text).parameters, parameters, text)

    def test_repr_omits_the_password(self):
        self.assertNotIn("hunter2", repr(parse_dsn("postgresql://ann:hunter2@db")))


class SslModeTests(SynchronousTestCase):
    def mode_of(self, text):
        return parse_dsn(text).parameters["sslmode"]

    def test_jdbc_verifies_the_name(self):
        self.assertEqual(self.mode_of("jdbc:postgresql://db/shop?ssl=true"), "verify-full")

    def test_jdbc_follows_an_explicit_mode(self):
        self.assertEqual(self.mode_of("jdbc:postgresql://db/shop?ssl=true&sslmode=require"), "require")

    def test_ssl_does_not_weaken_the_mode(self):
        for value in ("true", "false", "require"):
            self.assertEqual(self.mode_of(f"postgresql://db?sslmode=verify-full&ssl={value}"), "verify-full")

    def test_mode_does_not_weaken_a_later_ssl(self):
        self.assertEqual(self.mode_of("postgresql://db?sslmode=prefer&ssl=true"), "require")


class RefusedTests(SynchronousTestCase):
    def error_of(self, text):
        return str(self.assertRaises(ConfigError, parse_dsn, text))

    def test_unknown_parameter_is_named(self):
        self.assertIn("'sslaccept'", self.error_of(f"postgresql://{LOCATION}?sslaccept=strict"))

    def test_errors_omit_the_password(self):
        for text in (
            "mysql://ann:hunter2@db",
            "host=db password=my hunter2",
            "postgresql://db/shop?password=my&hunter2=",
            "postgresql://ann:my?hunter2",
            "postgresql://ann:hunter2@[::1/shop",
        ):
            self.assertNotIn("hunter2", self.error_of(text))
