"""Tests for TLS listeners: certificate reloading, client certificates and rejection of plain text."""

from __future__ import annotations

import os
from pathlib import Path

from cryptography.hazmat.primitives import serialization
from OpenSSL import SSL
from twisted.internet.interfaces import IOpenSSLServerConnectionCreator
from twisted.internet.task import Clock
from zope.interface.verify import verifyObject

from relay.config import Timing, Tls
from relay.errors import ConfigError
from relay.protocols.tls import TlsContexts, context_of
from relay.test.support.fixtures.listener import (
    ListenerHarness,
    binary_stream,
    echo,
    publication,
    request_head,
    websocket_frames,
)
from relay.test.support.fixtures.tls import Authority, TlsCase, TlsClient
from relay.wire import kinds
from relay.wire.binary import encode_stream


class FilesTests(TlsCase):
    def config_error(self, **changes: str | bool) -> str:
        """Return the one-line error for a configuration with ``changes``."""
        values = {"certificate": self.certificate, "key": self.key, **changes}
        error = self.assertRaises(ConfigError, context_of, Tls(**values))  # type: ignore[arg-type]
        message = str(error)
        self.assertNotIn("\n", message)
        return message

    def test_missing_file_is_reported(self):
        for name in ("certificate", "key", "client_ca"):
            self.assertIn("nowhere: No such file", self.config_error(**{name: self.path("nowhere")}))

    def test_non_pem_file_is_reported(self):
        junk = self.write("junk", b"no certificate")
        for name in ("certificate", "key", "client_ca"):
            self.assertIn(junk, self.config_error(**{name: junk}))

    def test_directory_is_reported(self):
        self.assertIn(self.directory, self.config_error(certificate=self.directory))

    def test_mismatched_key_is_reported(self):
        _, other = self.install(self.authority.issue("other"), "other")
        self.assertIn(f"{other}: not the private key of {self.certificate}", self.config_error(key=other))

    def test_encrypted_key_needs_configured_password(self):
        plain = serialization.load_pem_private_key(Path(self.key).read_bytes(), None)
        form = serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"open sesame")
        path = self.write("encrypted", plain.private_bytes(serialization.Encoding.PEM, *form))
        self.assertIn("the key is encrypted; give its password as tls.key_password", self.config_error(key=path))
        self.assertIn("or tls.key_password is wrong", self.config_error(key=path, key_password="close sesame"))
        for key in (path, self.key):
            context_of(Tls(certificate=self.certificate, key=key, key_password="open sesame"))

    def test_required_client_certificate_needs_authority(self):
        self.assertIn("client_ca", self.config_error(client_required=True))

    def test_valid_files_are_accepted(self):
        self.assertTrue(verifyObject(IOpenSSLServerConnectionCreator, TlsContexts(self.options(), Clock())))


class ConnectionTests(TlsCase):
    def test_stream_works_over_tls(self):
        door = self.door(on_receive=echo)
        client = TlsClient(door.connect())
        client.send(binary_stream(publication("one")))
        self.assertEqual((door.gate.last.names, door.gate.last.peer.transport), (["one"], "tls"))
        door.turn()
        client.pump()
        self.assertEqual(client.received, encode_stream(publication("one")))

    def test_websocket_works_over_tls(self):
        door = self.door()
        client = TlsClient(door.connect())
        client.send(request_head() + websocket_frames(publication("one")))
        self.assertIn(b" 101 ", client.received)
        self.assertEqual((door.gate.last.names, door.gate.last.peer.transport), (["one"], "wss"))

    def test_tls_1_2_is_minimum_version(self):
        client = TlsClient(self.door().connect())
        client.pump()
        self.assertEqual(
            (client.tls.get_protocol_version_name(), client.tls.get_alpn_proto_negotiated()), ("TLSv1.3", b"http/1.1")
        )

        client = TlsClient(self.door().connect(), version=SSL.TLS1_2_VERSION)
        client.pump()
        self.assertEqual(client.tls.get_protocol_version_name(), "TLSv1.2")
        self.assertRaises(SSL.Error, TlsClient(self.door().connect(), version=SSL.TLS1_1_VERSION).pump)

    def test_alpn_is_optional_but_must_match(self):
        for spoken, chosen in (((b"relay/1",), b"relay/1"), ((), b"")):
            client = TlsClient(self.door().connect(), spoken=spoken)
            client.pump()
            self.assertEqual(client.tls.get_alpn_proto_negotiated(), chosen)
        error = self.assertRaises(SSL.Error, TlsClient(self.door().connect(), spoken=(b"h2",)).pump)
        self.assertIn("no application protocol", str(error))

    def test_mqtt_alpn_needs_mqtt_listener(self):
        door = self.door()
        self.assertRaises(SSL.Error, TlsClient(door.connect(), spoken=(b"mqtt",)).pump)

        context = context_of(Tls(certificate=self.certificate, key=self.key), ("mqtt",))
        self.patch(TlsContexts, "serverConnectionForTLS", lambda *_: SSL.Connection(context, None))
        client = TlsClient(self.door().connect(), spoken=(b"mqtt",))
        client.pump()
        self.assertEqual(client.tls.get_alpn_proto_negotiated(), b"mqtt")

    def negotiated(self, protocols, offered):
        """Return the ALPN name that a listener with ``protocols`` selects."""
        context = context_of(Tls(certificate=self.certificate, key=self.key), protocols)
        self.patch(TlsContexts, "serverConnectionForTLS", lambda *_: SSL.Connection(context, None))
        client = TlsClient(self.door().connect(), spoken=offered)
        client.pump()
        return client.tls.get_alpn_proto_negotiated()

    def test_listener_with_only_grpc_prefers_http2(self):
        self.assertEqual(self.negotiated(("grpc",), (b"http/1.1", b"h2")), b"h2")

    def test_listener_with_only_grpc_can_still_redirect_http1(self):
        self.assertEqual(self.negotiated(("grpc",), (b"http/1.1",)), b"http/1.1")

    def test_listener_with_grpc_and_more_prefers_http1(self):
        for other in ("http", "websocket", "admin", "relay"):
            self.assertEqual(self.negotiated(("grpc", other), (b"h2", b"http/1.1")), b"http/1.1")

    def test_plain_text_is_rejected(self):
        door = self.door()
        transport = door.connect()
        transport.feed(binary_stream(publication()))
        self.assertEqual((transport.ended, door.gate.connections), ("lost", []))

    def test_plain_text_can_share_port_with_tls(self):
        door = self.door()
        door.listener_context.allows_unencrypted = True
        door.connect().feed(binary_stream())
        TlsClient(door.connect()).send(binary_stream())
        self.assertEqual([connection.peer.transport for connection in door.gate.connections], ["tcp", "tls"])

    def test_tls_on_plain_listener_is_rejected(self):
        transport = ListenerHarness("relay", "websocket").connect()
        transport.feed(b"\x16\x03\x01\x00\x05hello")
        self.assertEqual(transport.ended, "lost")

    def test_handshake_garbage_closes_without_logging(self):
        door = self.door()
        for data in (b"\x16\x03\x01\x00\x05hello", b"\x16\x03\x03\xff\xff" + b"x" * 70_000):
            transport = door.connect()
            transport.feed(data, step=1000)
            self.assertEqual(transport.ended, "lost")
            transport.settle()
        self.assertEqual(door.listener_context.open, 0)

    def test_stalled_handshake_times_out(self):
        door = self.door(timing=Timing(handshake_timeout_s=3.0))
        silent = door.connect()
        partial_hello = door.connect()
        after_handshake = door.connect()
        partial_hello.feed(b"\x16\x03\x01\x02")
        TlsClient(after_handshake).pump()

        door.pass_time(2.0)
        self.assertEqual(door.listener_context.expired, 0)
        door.pass_time(1.5)
        self.assertEqual([transport.ended for transport in (silent, partial_hello, after_handshake)], ["aborted"] * 3)
        self.assertEqual(door.listener_context.open, 0)

    def test_last_frame_arrives_before_tls_close(self):
        for client_responds in (True, False):
            door = self.door()
            client = TlsClient(door.connect())
            client.send(binary_stream())

            peer = door.gate.last.peer
            peer.send(b"goodbye")
            peer.close(kinds.KICKED)
            back = client.transport.take()
            client.tls.bio_write(back)
            self.assertEqual(client.tls.recv(100), b"goodbye")
            self.assertRaises(SSL.ZeroReturnError, client.tls.recv, 100)

            if client_responds:
                client.tls.shutdown()
                client.transport.feed(client.tls.bio_read(1000))
                self.assertEqual(client.transport.ended, "lost")
            door.pass_time(6)
            self.assertEqual(
                (door.listener_context.open, client.transport.ended), (0, "lost" if client_responds else "aborted")
            )

    def test_pause_reaches_socket_through_tls(self):
        door = self.door()
        client = TlsClient(door.connect())
        client.send(binary_stream())
        peer = door.gate.last.peer
        peer.pause("rate")
        self.assertEqual(client.transport.producerState, "paused")
        peer.resume("rate")
        self.assertEqual(client.transport.producerState, "producing")

    def test_proxy_header_precedes_tls(self):
        door = self.door(proxy_protocol=True)
        transport = door.connect()
        transport.feed(b"PROXY TCP4 203.0.113.9 10.0.0.1 1 2\r\n")
        TlsClient(transport).send(binary_stream())
        self.assertEqual(door.gate.last.peer.address, "203.0.113.9")


class ClientCertificateTests(TlsCase):
    def setUp(self) -> None:
        super().setUp()
        self.device = self.install(self.authority.issue("device-7"), "device")
        self.stranger = self.install(Authority("stranger").issue("device-7"), "stranger")
        self.trusted = self.write("authority.crt", self.authority.certificate)

    def peer_name(self, required: bool, pair: tuple[str, str]) -> str:
        """Connect with the certificate and key in ``pair``, and return the name that the server sees."""
        door = self.door(tls=self.options(client_ca=self.trusted, client_required=required))
        TlsClient(door.connect(), *pair).send(binary_stream())
        name: str = door.gate.last.peer.certificate
        return name

    def test_verified_certificate_names_the_peer(self):
        self.assertEqual(self.peer_name(False, self.device), "device-7")
        self.assertEqual(self.peer_name(True, self.device), "device-7")

    def test_certificate_applies_to_websocket(self):
        door = self.door(tls=self.options(client_ca=self.trusted))
        TlsClient(door.connect(), *self.device).send(request_head())
        self.assertEqual(door.gate.last.peer.certificate, "device-7")

    def test_optional_certificate_may_be_missing(self):
        self.assertEqual(self.peer_name(False, ("", "")), "")

    def test_required_certificate_must_be_present(self):
        self.assertRaises((SSL.Error, IndexError), self.peer_name, True, ("", ""))

    def test_certificate_from_other_authority_is_refused(self):
        for required in (False, True):
            self.assertRaises((SSL.Error, IndexError), self.peer_name, required, self.stranger)


class ReloadTests(TlsCase):
    def setUp(self) -> None:
        super().setUp()
        self.listener = self.door(tls=self.options(reload_check_s=10.0))

    def served_name(self) -> str:
        client = TlsClient(self.listener.connect())
        client.pump()
        return client.server_name

    def test_new_certificate_is_reloaded(self):
        old = TlsClient(self.listener.connect())
        old.send(binary_stream(publication("one")))

        self.install(self.authority.issue("new.example"), "server")
        self.assertEqual(self.served_name(), "relay.example")
        self.listener.pass_time(10)
        self.assertEqual((self.served_name(), self.contexts.reloads), ("new.example", 1))
        old.send(encode_stream(publication("two")))
        self.assertEqual(self.listener.gate.connections[0].names, ["one", "two"])

    def test_replaced_file_is_reloaded_despite_older_time(self):
        for name, data in zip(("server.crt", "server.key"), self.authority.issue("new.example"), strict=True):
            path = self.write("new", data)
            os.utime(path, ns=(0, 0))
            os.replace(path, self.path(name))
        self.listener.pass_time(10)
        self.assertEqual(self.served_name(), "new.example")

    def test_unchanged_files_are_not_reloaded(self):
        self.listener.pass_time(35)
        self.assertEqual((self.contexts.reloads, self.contexts.failures), (0, 0))

    def test_mismatched_files_keep_old_certificate(self):
        certificate, key = self.authority.issue("new.example")
        self.write("server.crt", certificate)
        self.listener.pass_time(25)
        self.assertEqual((self.served_name(), self.contexts.failures), ("relay.example", 1))

        self.write("server.key", key)
        self.listener.pass_time(10)
        self.assertEqual(self.served_name(), "new.example")

    def test_removed_file_does_not_stop_serving(self):
        os.unlink(self.key)
        self.listener.pass_time(10)
        self.assertEqual((self.served_name(), self.contexts.failures), ("relay.example", 1))

    def test_new_configuration_applies_only_if_usable(self):
        certificate, key = self.install(self.authority.issue("other.example"), "other")
        self.assertRaises(ConfigError, self.contexts.configure, Tls(certificate=certificate, key=self.key))
        self.assertEqual(self.served_name(), "relay.example")

        self.contexts.configure(Tls(certificate=certificate, key=key, reload_check_s=1.0))
        self.assertEqual(self.served_name(), "other.example")

        self.install(self.authority.issue("later.example"), "other")
        self.listener.pass_time(1)
        self.assertEqual(self.served_name(), "later.example")

    def test_stopped_listener_stops_watching_files(self):
        self.contexts.stop()
        os.unlink(self.key)
        self.listener.pass_time(30)
        self.assertEqual(self.contexts.failures, 0)
