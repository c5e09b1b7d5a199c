"""Tests for which failed calls to an HTTPS service may be repeated on another instance."""

from __future__ import annotations

from pathlib import Path
from typing import Any, cast

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import PrivateCertificate
from twisted.trial.unittest import TestCase

from relay import errors
from relay.bridges.registries.http_client import RegistryHttpClient, load_tls_context
from relay.bridges.services.http_client import HttpServiceClient
from relay.bridges.services.provider import InstanceUnreachable
from relay.test.support.fixtures.tls import Authority
from relay.wire import kinds
from relay.wire.message import Message


class SilentService(Protocol):
    """Closes the connection as soon as a request arrives."""

    def __init__(self):
        self.received = b""
        self.closed = Deferred[None]()

    def dataReceived(self, data):
        self.received += data
        cast(Any, self.transport).loseConnection()

    def connectionLost(self, reason=None):
        self.closed.callback(None)


class CertificateTests(TestCase):
    def setUp(self):
        self.authority = Authority("trusted")
        self.service = SilentService()
        ca = Path(self.mktemp())
        ca.write_bytes(self.authority.certificate)
        self.tls = load_tls_context(str(ca), "ca")

    async def call(self, issuer, address):
        """Call a service that has a certificate from ``issuer`` for ``address``."""
        running_reactor: Any = reactor
        certificate = PrivateCertificate.loadPEM(b"".join(issuer.issue("service", address=address)))
        factory = Factory.forProtocol(lambda: self.service)
        port = running_reactor.listenSSL(0, factory, certificate.options(), interface="127.0.0.1")
        self.addCleanup(port.stopListening)

        client = HttpServiceClient(RegistryHttpClient(running_reactor, self.tls, 60, 1000), True)
        try:
            await client.call(f"127.0.0.1:{port.getHost().port}", "/charge", {}, Message(kinds.PULL, "charge", b"1"))
        finally:
            await self.service.closed

    async def test_instance_with_an_untrusted_certificate_is_unreachable(self):
        with self.assertRaisesRegex(InstanceUnreachable, "cannot be verified"):
            await self.call(Authority("other"), "127.0.0.1")
        self.assertEqual(self.service.received, b"")

    async def test_instance_with_a_certificate_for_another_name_is_unreachable(self):
        with self.assertRaisesRegex(InstanceUnreachable, "another name"):
            await self.call(self.authority, "127.0.0.2")
        self.assertEqual(self.service.received, b"")

    async def test_call_that_was_sent_is_lost(self):
        with self.assertRaises(errors.ProviderLost):
            await self.call(self.authority, "127.0.0.1")
        self.assertIn(b"POST /charge", self.service.received)
