"""Tests which certificates an outgoing Twisted connection accepts, with real handshakes in memory."""

import os
import ssl
from pathlib import Path
from unittest import mock

import certifi
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import PrivateCertificate
from twisted.internet.task import Clock
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.test.iosim import connectedServerAndClient
from twisted.trial.unittest import SynchronousTestCase

from relay.bridges.brokers.postgres_trust import trust_parameters
from relay.client.options import TlsFiles
from relay.client.tx import tls_options
from relay.config._server_address import TlsParameters, parse_endpoint, quote_argument
from relay.test.support.fixtures.tls import Authority
from relay.util import system_trust
from relay.util.client_tls import TlsContext
from relay.util.stdlib_tls import create_tls_context


class Recorder(Protocol):
    received = b""
    reason = ""

    def dataReceived(self, data):
        self.received += data

    def connectionLost(self, reason):
        self.reason = reason.getErrorMessage()


class HandshakeCase(SynchronousTestCase):
    def setUp(self):
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.authority = Authority("authority")
        self.ca = self.directory / "bundle.pem"
        self.ca.write_bytes(Authority("another authority").certificate + self.authority.certificate)

    def creator(self, host="db", **parameters):
        return TlsContext(TlsParameters(**{"ca": str(self.ca), **parameters})).creator_for(host)

    def send_secret(self, creator, pair):
        """Return what the server has received, and why the client's connection has ended."""
        clock = Clock()
        server = Recorder()
        client = Recorder()
        options = PrivateCertificate.loadPEM(b"".join(pair)).options()
        server_factory = TLSMemoryBIOFactory(options, False, Factory.forProtocol(lambda: server), clock)
        client_factory = TLSMemoryBIOFactory(creator, True, Factory.forProtocol(lambda: client), clock)
        _, self.server_side, pump = connectedServerAndClient(
            lambda: server_factory.buildProtocol(None), lambda: client_factory.buildProtocol(None), greet=False
        )
        client.transport.write(b"secret")
        clock.advance(0)
        pump.flush()
        return server.received, client.reason

    def assert_accepted(self, creator, names):
        self.assertEqual(self.send_secret(creator, self.authority.issue("db", address=names)), (b"secret", ""))

    def assert_refused(self, creator, pair, text):
        received, reason = self.send_secret(creator, pair)
        self.assertEqual(received, b"")
        self.assertIn(text, reason)


class CertificateTests(HandshakeCase):
    def test_name_with_an_underscore(self):
        self.assert_accepted(self.creator("shop_api"), "shop_api")

    def test_name_is_indicated_to_the_server(self):
        self.assert_accepted(self.creator("db.example."), "db.example")
        self.assertEqual(self.server_side.getHandle().get_servername(), b"db.example")

    def test_ip_address(self):
        self.assert_accepted(self.creator("::1"), "::1")

    def test_wildcard(self):
        self.assert_accepted(self.creator("db.shop.example"), "*.shop.example")

    def test_invalid_entry_does_not_spoil_the_right_one(self):
        self.assert_accepted(self.creator(), "*.local db")

    def test_any_of_several_names(self):
        self.assert_accepted(self.creator(names=("db", "192.0.2.1")), "192.0.2.1")

    def test_directory_of_bundles(self):
        (self.directory / "key.pem").write_bytes(self.authority.issue("db")[1])
        self.assert_accepted(self.creator(ca=str(self.directory)), "db")

    def test_another_name_is_refused(self):
        self.assert_refused(self.creator(), self.authority.issue("db", address="other"), "another name")

    def test_another_ip_address_is_refused(self):
        self.assert_refused(self.creator("192.0.2.1"), self.authority.issue("db", address="192.0.2.2"), "another name")

    def test_invalid_entry_matches_nothing(self):
        self.assert_refused(self.creator("db.local"), self.authority.issue("db", address="*.local"), "another name")

    def test_common_name_counts_without_alternative_names(self):
        self.assert_accepted(self.creator(), names="")

    def test_common_name_may_be_an_ip_address(self):
        self.assertEqual(
            self.send_secret(self.creator("192.0.2.1"), self.authority.issue("192.0.2.1")), (b"secret", "")
        )

    def test_another_common_name_is_refused(self):
        self.assert_refused(self.creator(), self.authority.issue("other"), "another name")

    def test_common_name_that_is_no_host_is_refused(self):
        self.assert_refused(self.creator(), self.authority.issue("Zoë's server"), "another name")

    def test_unknown_authority_is_refused(self):
        self.assert_refused(self.creator(), Authority("stranger").issue("db", address="db"), "add its authority")

    def test_empty_directory_trusts_nobody(self):
        self.ca.unlink()
        creator = self.creator(ca=str(self.directory))
        self.assert_refused(creator, self.authority.issue("db", address="db"), "add its authority")

    def test_ssl_address_refuses_an_unknown_authority_and_names_the_setting(self):
        creator = TlsContext(parse_endpoint("ssl:db:1").tls).creator_for("db")
        self.assert_refused(creator, self.authority.issue("db", address="db"), "caCertsDir=")

    def test_ssl_address_refuses_another_name(self):
        tls = parse_endpoint(f"ssl:db:1:caCertsDir={quote_argument(str(self.directory))}").tls
        self.assert_refused(TlsContext(tls).creator_for("db"), self.authority.issue("other"), "another name")

    def test_client_library_refuses_another_common_name(self):
        creator = tls_options(TlsFiles(ca=str(self.ca)), "db")
        self.assert_refused(creator, self.authority.issue("other"), "another name")

    def test_file_without_certificates_is_named(self):
        self.ca.write_text("-----BEGIN CERTIFICATE-----\nbroken\n")
        self.assertIn("bundle.pem", str(self.assertRaises(ValueError, self.creator)))


class SystemTrustTests(HandshakeCase):
    """Simulates Windows and macOS, with the test's authority in place of certifi's."""

    def setUp(self):
        super().setUp()
        self.enterContext(mock.patch.dict(os.environ, clear=True))
        self.patch(system_trust, "NEEDS_CERTIFI", True)
        self.patch(certifi, "where", lambda: str(self.ca))
        self.other_ca = self.directory / "other.pem"
        self.other_ca.write_bytes(Authority("other").certificate)

    def is_trusted_by_stdlib(self, ca=""):
        certificate = ssl.PEM_cert_to_DER_cert(self.authority.certificate.decode())
        return certificate in create_tls_context(ca).get_ca_certs(binary_form=True)

    def assert_not_trusted(self, ca=""):
        self.assert_refused(self.creator(ca=ca), self.authority.issue("db", address="db"), "cannot be verified")
        self.assertFalse(self.is_trusted_by_stdlib(ca))

    def test_twisted_trusts_certifi(self):
        self.assert_accepted(self.creator(ca=""), "db")

    def test_stdlib_trusts_certifi(self):
        self.assertTrue(self.is_trusted_by_stdlib())

    def test_libpq_trusts_certifi_if_the_system_has_no_bundle(self):
        with mock.patch("os.path.isfile", return_value=False):
            parameters = trust_parameters({"sslrootcert": "system"})
        self.assertEqual(parameters["sslrootcert"], str(self.ca))

    def test_twisted_trusts_the_store_that_python_reads(self):
        self.patch(certifi, "where", lambda: str(self.other_ca))
        self.patch(ssl.SSLContext, "load_default_certs", lambda context, _: context.load_verify_locations(self.ca))
        self.assert_accepted(self.creator(ca=""), "db")

    def test_nothing_is_added_on_linux(self):
        self.patch(system_trust, "NEEDS_CERTIFI", False)
        self.assert_not_trusted()

    def test_nothing_is_added_to_a_configured_file(self):
        self.assert_not_trusted(str(self.other_ca))

    def test_nothing_is_added_to_ssl_cert_file(self):
        os.environ["SSL_CERT_FILE"] = str(self.other_ca)
        self.assert_not_trusted()

    def test_nothing_is_added_to_ssl_cert_dir(self):
        os.environ["SSL_CERT_DIR"] = str(self.directory)
        self.assert_not_trusted()

    def test_missing_ssl_cert_file_counts_as_empty(self):
        os.environ["SSL_CERT_FILE"] = str(self.directory / "missing.pem")
        self.assert_not_trusted()
