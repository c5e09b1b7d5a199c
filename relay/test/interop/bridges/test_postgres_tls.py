"""Which PostgreSQL servers relay logs in to, with real servers."""

import atexit
import functools

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.backend import Outbox
from relay.bridges.brokers.postgres_check import check_postgres
from relay.config.bridges import Bridge
from relay.test.support.fixtures.tls import Authority
from relay.test.support.servers.postgres_process import PostgresProcess

HOST = "db.test"


@functools.cache
def shared_postgres(has_tls):
    """Return a server with an outbox. Its certificate is for ``HOST``, and ``ca.pem`` in its folder has issued it."""
    postgres = PostgresProcess()
    atexit.register(postgres.close)
    if has_tls:
        authority = Authority("shop")
        (postgres.folder / "ca.pem").write_bytes(authority.certificate)
        postgres.offer_tls(*authority.issue(HOST, address=HOST))
    with postgres.start().connect() as connection:
        Outbox(connection, "box").create_table()
    return postgres


class TlsTestCase(SynchronousTestCase):
    def check(self, query="", host=HOST):
        """Return the problems that relay finds. Because of ``hostaddr``, every name leads to the test's server."""
        dsn = f"postgresql://postgres@{host}:{self.postgres.port}/postgres?hostaddr=127.0.0.1&{query}"
        bridge = {"kind": "postgres", "dsn": dsn, "timeout_s": 60, "sources": [{"name": "app", "topic": "box"}]}
        return "\n".join(problem.message for problem in check_postgres(msgspec.convert(bridge, Bridge)))


class ServerWithoutTlsTests(TlsTestCase):
    def setUp(self):
        self.postgres = shared_postgres(has_tls=False)

    def test_refused_on_another_host(self):
        self.assertIn("put sslmode=disable in dsn", self.check())

    def test_accepted_on_this_machine(self):
        self.assertEqual(self.check(host="localhost"), "")

    def test_accepted_if_the_network_is_trusted(self):
        self.assertEqual(self.check("sslmode=disable"), "")


class PrivateAuthorityTests(TlsTestCase):
    def setUp(self):
        self.postgres = shared_postgres(has_tls=True)
        self.trust = f"sslrootcert={self.postgres.folder}/ca.pem"

    def test_refused_unless_it_is_named(self):
        for query in ("", "sslmode=require", "ssl=true"):
            self.assertIn("with sslrootcert=FILE", self.check(query), query)

    def test_accepted_if_it_is_named(self):
        self.assertEqual(self.check(self.trust), "")

    def test_certificate_of_another_host_is_refused(self):
        self.assertIn("put sslmode=verify-ca", self.check(f"sslmode=require&{self.trust}", host="other.test"))

    def test_certificate_of_another_host_is_accepted_with_verify_ca(self):
        self.assertEqual(self.check(f"sslmode=verify-ca&{self.trust}", host="other.test"), "")

    def test_accepted_if_the_network_is_trusted(self):
        self.assertEqual(self.check("sslmode=prefer"), "")
