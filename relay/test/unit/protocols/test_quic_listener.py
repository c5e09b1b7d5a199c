"""Tests for configured QUIC listeners: requirements, error messages and the key log."""

from __future__ import annotations

import os
import stat
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from cryptography.x509.oid import ExtendedKeyUsageOID
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.bench.certificates import make_certificate
from relay.client.options import ClientOptions, TlsFiles
from relay.client.protocol.reconnect import parse
from relay.client.transports.datagram import connection_factory_for
from relay.client.transports.quic import (
    TICKETS_EACH_MAX,
    TICKETS_MAX,
    _pop_ticket,
    _store_ticket,
    _ticket_key,
    configuration_of,
    forget_tickets,
)
from relay.config import Config, Listener, Tls
from relay.config.auth import Auth
from relay.config.kcp import Kcp
from relay.config.quic import Quic
from relay.errors import ConfigError
from relay.node.checks.config import problems
from relay.protocols.quic.endpoint import certificate_of, check_package, key_log, server_configuration
from relay.protocols.tls import TlsContexts
from relay.test.support.fixtures.listener import publication
from relay.test.support.fixtures.quic import Client, QuicHarness
from relay.test.support.fixtures.tls import Authority

ADDRESS = "udp:127.0.0.1:8443"


class WithoutAioquic:
    """A context manager that makes aioquic impossible to import."""

    def __init__(self) -> None:
        gone = {name: None for name in sys.modules if name.partition(".")[0] == "aioquic"}
        ours = {"relay.wire.quic_connection": None, "relay.client.transports.quic": None, "relay.protocols.quic": None}
        self.patch = mock.patch.dict(sys.modules, gone | ours)

    def __enter__(self) -> None:
        self.patch.start()

    def __exit__(self, *exception: object) -> None:
        self.patch.stop()


class ListenerTests(SynchronousTestCase):
    def setUp(self) -> None:
        folder = self.mktemp()
        os.mkdir(folder)
        self.folder = folder
        self.certificate, self.key = make_certificate(folder)
        self.tls = Tls(certificate=self.certificate, key=self.key)

    def problems_with(self, **options: object) -> list[str]:
        listener = Listener(**{"address": ADDRESS, "transport": "quic", "tls": self.tls} | options)  # type: ignore[arg-type]
        return problems(Config(listeners=(listener,), auth=Auth(allow_anonymous=True)))

    def test_valid_listener_has_no_problems(self):
        self.assertEqual(self.problems_with(), [])
        self.assertEqual(self.problems_with(quic=Quic(retry="always", mtu_bytes=1400)), [])
        self.assertEqual(self.problems_with(protocols=("mqtt",)), [])

    def test_invalid_listeners_are_reported(self):
        where = "listeners[0]"
        for options, message in (
            ({"tls": None}, f"{where}.tls: transport quic needs this section, with a certificate"),
            (
                {"tls": Tls(certificate=self.certificate, key=self.key, plain=True)},
                f"{where}.tls.plain: QUIC always uses TLS; remove this setting",
            ),
            (
                {"address": "tcp:1:interface=127.0.0.1"},
                f"{where}.address: transport quic needs udp:HOST:PORT, the address is tcp:1:interface=127.0.0.1",
            ),
            ({"protocols": ("relay", "http")}, f"{where}.protocols: quic does not carry http"),
            (
                {"transport": "udp", "tls": None, "quic": Quic(retry="never")},
                f"{where}.quic: has no effect without {where}.transport: quic",
            ),
            ({"kcp": Kcp(key="secret")}, f"{where}.kcp: has no effect without {where}.transport: kcp"),
            ({"transport": "udp"}, f"{where}.tls: works for streams only; udp has encryption of its own"),
        ):
            self.assertEqual(self.problems_with(**options), [message])

    def test_missing_aioquic_is_reported(self):
        with WithoutAioquic():
            (message,) = self.problems_with()
            self.assertRegex(
                message, "transport quic needs aioquic .*; install relay's quic extra: pip install 'aioquic"
            )
            with self.assertRaises(ConfigError):
                certificate_of(self.tls)
            with self.assertRaisesRegex(ConfigError, "needs aioquic"):
                connection_factory_for(parse("quic://h"), ClientOptions(), None, None)  # type: ignore[arg-type]
        check_package()

    def test_certificate_files_are_checked_and_reloaded(self):
        with self.assertRaisesRegex(ConfigError, r"nowhere\.pem"):
            certificate_of(Tls(certificate="nowhere.pem", key=self.key))

        clock = Clock()
        contexts = TlsContexts(self.tls, clock, certificate_of)
        before = contexts.current
        make_certificate(self.folder)
        contexts.check()
        self.assertIsNot(contexts.current, before)

        with open(self.certificate, "w") as file:
            file.write("none")
        after = contexts.current
        contexts.check()
        self.assertEqual((contexts.current is after, contexts.reloads, contexts.failures), (True, 1, 1))
        self.flushLoggedErrors()

    def test_key_log_is_opt_in_and_private(self):
        self.assertIsNone(key_log(Quic().key_log))

        path = f"{self.folder}/keys.log"
        file = key_log(path)
        world = QuicHarness()
        world.port._acceptor._configuration = lambda: server_configuration(world.contexts.current, world.settings, file)
        self.assertTrue(Client(world).connect().complete)
        assert file is not None
        file.close()

        with open(path) as written:
            labels = {line.split()[0] for line in written}
        self.assertLessEqual({"CLIENT_TRAFFIC_SECRET_0", "SERVER_TRAFFIC_SECRET_0"}, labels)
        self.assertEqual(stat.S_IMODE(os.stat(path).st_mode), 0o600)

        with self.assertRaisesRegex(ConfigError, "key_log"):
            key_log(f"{self.folder}/nowhere/keys.log")


class ClientCertificateTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.authority = Authority("ours")

    def connect_with_certificate(
        self, authority: Authority | None, required: bool, usage: Any = None
    ) -> tuple[Client, QuicHarness]:
        """Connect and publish with a certificate from ``authority``, or without one."""
        world = QuicHarness(client_ca=self.authority.certificate, required=required)
        certificate_files = None
        if authority is not None:
            certificate_files = f"{world.folder}/device.pem", f"{world.folder}/device.key"
            for path, data in zip(certificate_files, authority.issue("device-7", usage), strict=True):
                Path(path).write_bytes(data)
        client = Client(world, shown=certificate_files).connect()
        client.send(publication())
        return client, world

    def test_verified_certificate_names_the_peer(self):
        """The client gets no session ticket, which would let it return without a certificate."""
        for required in (False, True):
            client, world = self.connect_with_certificate(self.authority, required)
            self.assertEqual([peer.certificate for peer in world.peers], ["device-7"])
            self.assertEqual((client.tickets, client.over), ([], None))

    def test_certificate_from_an_intermediate(self):
        _, world = self.connect_with_certificate(Authority("intermediate", self.authority), True)
        self.assertEqual([peer.certificate for peer in world.peers], ["device-7"])

    def test_optional_certificate_may_be_missing(self):
        _, world = self.connect_with_certificate(None, False)
        self.assertEqual([peer.certificate for peer in world.peers], [""])

    def test_invalid_client_certificate_is_refused(self):
        for authority, required, usage, message in (
            (None, True, None, "did not send a certificate"),
            (Authority("ours"), False, None, "signature failure"),
            (Authority("others"), False, None, "unable to get local issuer certificate"),
            (self.authority, False, ExtendedKeyUsageOID.SERVER_AUTH, "the certificate is not for clients"),
        ):
            client, world = self.connect_with_certificate(authority, required, usage)
            self.assertEqual((world.peers, world.port.transports), ([], set()))
            assert client.over is not None
            self.assertIn(message, client.over[0])

        _, world = self.connect_with_certificate(self.authority, True, ExtendedKeyUsageOID.CLIENT_AUTH)
        self.assertEqual(len(world.peers), 1)


class ClientFileTests(SynchronousTestCase):
    def test_intermediate_may_follow_the_key(self):
        intermediate = Authority("intermediate", Authority("root"))
        chain, key = intermediate.issue("device-7")
        file = Path(self.mktemp())
        file.write_bytes(chain.removesuffix(intermediate.certificate) + key + intermediate.certificate)
        configuration = configuration_of(TlsFiles(certificate=str(file)), "host")
        self.assertEqual([each.subject for each in configuration.certificate_chain], [intermediate.name])

    def test_missing_file_is_reported(self):
        with self.assertRaisesRegex(ConfigError, "nowhere"):
            configuration_of(TlsFiles(ca="nowhere.pem"), "host")
        configuration = configuration_of(TlsFiles(server_name="other"), "host")
        self.assertEqual(
            (configuration.server_name, configuration.verify_mode), ("other", None)
        )  # aioquic's default: verify
        self.assertTrue(configuration.cafile or configuration.capath)

    def test_tickets_are_not_used_after_the_ca_file_has_changed(self):
        files = TlsFiles(ca=self.mktemp())

        def key_with(authority):
            Path(files.ca).write_bytes(authority.certificate)
            return _ticket_key(parse("quic://host"), files, configuration_of(files, "host"))

        old = Authority("old")
        self.assertEqual(key_with(old), key_with(old))
        self.assertNotEqual(key_with(old), key_with(Authority("new")))

    def test_ticket_cache_is_bounded_and_single_use(self):
        forget_tickets()
        self.addCleanup(forget_tickets)
        world = QuicHarness()
        client = Client(world).connect()
        (ticket,) = client.tickets
        for _ in range(TICKETS_EACH_MAX + 3):
            _store_ticket("a", ticket)
        self.assertEqual([_pop_ticket("a") for _ in range(TICKETS_EACH_MAX + 1)], [ticket] * TICKETS_EACH_MAX + [None])

        for number in range(TICKETS_MAX + 1):
            _store_ticket(str(number), ticket)
        self.assertEqual((_pop_ticket("0"), _pop_ticket("1")), (None, ticket))
