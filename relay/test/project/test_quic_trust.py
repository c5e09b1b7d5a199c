"""Checks that the bound on aioquic excludes versions that refuse the self-signed certificates which users have."""

import datetime
from importlib.metadata import version
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.fixtures.quic import Client, QuicHarness
from relay.test.tools.dependencies import applicable, read_project


def self_signed(key, extensions):
    """Return a certificate for 127.0.0.1 as PEM."""
    name = x509.Name.from_rfc4514_string("CN=self-signed")
    start, end = datetime.datetime(2020, 1, 1), datetime.datetime(2090, 1, 1)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
    for extension in (x509.SubjectAlternativeName([x509.IPAddress(ip_address("127.0.0.1"))]), *extensions):
        builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
    return builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)


class SelfSignedCertificateTests(SynchronousTestCase):
    def setUp(self):
        self.world = QuicHarness()
        self.key = serialization.load_pem_private_key(Path(self.world.key).read_bytes(), None)

    def assert_accepted_unless_aioquic_is_excluded(self, *extensions):
        Path(self.world.certificate).write_bytes(self_signed(self.key, extensions))
        self.world.contexts.check()
        client = Client(self.world).connect()

        (requirement,) = applicable(read_project()["optional-dependencies"]["quic"])
        installed = version("aioquic")
        if installed in requirement.specifier:
            reason, _ = client.connection.outcome
            self.assertTrue(client.complete, f"pyproject.toml allows aioquic {installed}, which reports: {reason}")

    def test_certificate_marked_as_a_ca(self):
        """``openssl req -x509`` adds these extensions by default."""
        self.assert_accepted_unless_aioquic_is_excluded(
            x509.BasicConstraints(ca=True, path_length=None),
            x509.SubjectKeyIdentifier.from_public_key(self.key.public_key()),
            x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()),
        )

    def test_certificate_without_key_identifiers(self):
        self.assert_accepted_unless_aioquic_is_excluded(x509.BasicConstraints(ca=False, path_length=None))
