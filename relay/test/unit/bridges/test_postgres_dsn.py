"""Connection strings for PostgreSQL, as providers and frameworks print them."""

from pathlib import Path
from urllib.parse import quote_plus

from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.postgres_dsn import parse_dsn
from relay.bridges.brokers.postgres_trust import trust_parameters
from relay.errors import ConfigError

LOCATION = "ann:pw@db.example:6432/shop"
PARAMETERS = {"user": "ann", "password": "pw", "host": "db.example", "port": "6432", "dbname": "shop"}
VERIFIED = {"sslmode": "verify-full"}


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


class PlusTests(SynchronousTestCase):
    def value_of(self, name, value):
        return parse_dsn(f"postgresql+psycopg://db?{name}={value}").parameters[name]

    def test_plus_between_options_is_a_space(self):
        for options in ("-c search_path=shop", "-cgeqo=off -cTimeZone=Etc/GMT+3", "--geqo=off --jit=off"):
            self.assertEqual(self.value_of("options", quote_plus(options)), options)

    def test_plus_inside_an_option_is_kept(self):
        self.assertEqual(self.value_of("options", "-cTimeZone%3DEtc/GMT+3"), "-cTimeZone=Etc/GMT+3")

    def test_plus_is_kept_if_spaces_are_percent_encoded(self):
        self.assertEqual(self.value_of("options", "-c%20app.signs%3D+-"), "-c app.signs=+-")

    def test_plus_in_a_password_is_kept(self):
        self.assertEqual(parse_dsn("postgresql://ann:a+-b@db").parameters["password"], "a+-b")
        self.assertEqual(self.value_of("password", "a+-b"), "a+-b")

    def test_percent_encoded_path(self):
        self.assertEqual(self.value_of("sslrootcert", "/my%20ca%2B.pem"), "/my ca+.pem")

    def test_plus_in_a_path_is_refused(self):
        with self.assertRaisesRegex(ConfigError, "'sslrootcert' is ambiguous; write %20"):
            self.value_of("sslrootcert", "/my+ca.pem")


class TrustTests(SynchronousTestCase):
    """``test_dialed_settings`` connects with the system's certificates."""

    def setUp(self):
        self.home = Path(self.mktemp())

    def added_to(self, query, **environment):
        parameters = parse_dsn(f"postgresql://db?{query}").parameters
        return trust_parameters(parameters, {"HOME": str(self.home), **environment})

    def test_server_that_may_be_elsewhere_is_verified_by_default(self):
        for query in ("", "host=localhost,db", "host=localhost&hostaddr=192.0.2.1", "host=localhost&service=shop"):
            self.assertEqual(self.added_to(query)["sslmode"], "verify-full", query)

    def test_host_from_the_environment_is_verified_by_default(self):
        self.assertEqual(trust_parameters({}, {"PGHOST": "db"})["sslmode"], "verify-full")

    def test_local_server_needs_no_tls(self):
        for host in ("localhost", "127.0.0.1,::1", "/run/postgresql", ""):
            self.assertEqual(self.added_to(f"host={host}"), {}, host)

    def test_required_tls_is_verified(self):
        self.assertEqual(self.added_to("ssl=true")["sslmode"], "verify-full")
        self.assertEqual(self.added_to("host=localhost", PGSSLMODE="require")["sslmode"], "verify-full")

    def test_mode_that_permits_plain_text_is_kept(self):
        for mode in ("disable", "allow", "prefer"):
            self.assertEqual(self.added_to(f"sslmode={mode}"), {})
            self.assertEqual(self.added_to("", PGSSLMODE=mode), {})

    def test_system_still_implies_that_the_name_is_verified(self):
        self.assertEqual(self.added_to("sslrootcert=system")["sslmode"], "verify-full")

    def test_system_with_a_weaker_mode_is_left_for_libpq_to_refuse(self):
        self.assertEqual(self.added_to("sslrootcert=system&sslmode=verify-ca"), {})

    def test_system_is_the_default_if_the_name_is_verified(self):
        self.assertIn("sslrootcert", self.added_to("sslmode=verify-full"))

    def test_system_is_not_the_default_if_any_name_would_do(self):
        self.assertEqual(self.added_to("sslmode=verify-ca"), {})

    def test_own_certificates_are_not_replaced(self):
        self.assertEqual(self.added_to("sslmode=verify-full&sslrootcert=ca.pem"), VERIFIED)
        self.assertEqual(self.added_to("sslmode=verify-full", PGSSLROOTCERT="ca.pem"), VERIFIED)
        self.assertEqual(self.added_to("sslmode=verify-full&service=shop"), VERIFIED)

    def test_default_file_of_libpq_is_not_replaced(self):
        (self.home / ".postgresql").mkdir(parents=True)
        (self.home / ".postgresql" / "root.crt").touch()
        self.assertEqual(self.added_to("sslmode=verify-full"), VERIFIED)

    def test_variables_of_openssl_still_apply(self):
        self.assertEqual(self.added_to("sslrootcert=system", SSL_CERT_FILE="ca.pem")["sslrootcert"], "system")


class SslModeTests(SynchronousTestCase):
    def mode_of(self, text):
        return parse_dsn(text).parameters["sslmode"]

    def test_jdbc_verifies_the_name(self):
        parameters = parse_dsn("jdbc:postgresql://db/shop?ssl=true").parameters
        self.assertEqual(trust_parameters(parameters, {})["sslmode"], "verify-full")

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
