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
from relay.test.support.fixtures.listener import Door, binary_stream, echo, publication, request_head, websocket_frames
from relay.test.support.fixtures.tls import Authority, TlsCase, TlsClient
from relay.wire import kinds
from relay.wire.binary import encode_stream


class FilesTests(TlsCase):
    """Certificates that cannot be used stop the start, with one line."""

    def refused(self, **changes: str | bool) -> str:
        """The sentence."""
        values = {"certificate": self.certificate, "key": self.key, **changes}
        error = self.assertRaises(ConfigError, context_of, Tls(**values))  # type: ignore[arg-type]  # as given
        sentence = str(error)
        self.assertNotIn("\n", sentence)
        return sentence

    def test_missing_file_is_reported(self):
        """A file that is not there."""
        for name in ("certificate", "key", "client_ca"):
            self.assertIn("nowhere: No such file", self.refused(**{name: self.path("nowhere")}))

    def test_non_pem_file_is_reported(self):
        """A file with something else in it."""
        junk = self.write("junk", b"no certificate")
        for name in ("certificate", "key", "client_ca"):
            self.assertIn(junk, self.refused(**{name: junk}))

    def test_directory_is_reported(self):
        """A directory in place of a file."""
        self.assertIn(self.directory, self.refused(certificate=self.directory))

    def test_mismatched_key_is_reported(self):
        """A key that belongs to another certificate."""
        _, other = self.install(self.authority.issue("other"), "other")
        self.assertIn(f"{other}: not the private key of {self.certificate}", self.refused(key=other))

    def test_encrypted_key_needs_configured_password(self):
        """Nothing is asked at the terminal: without its password the key is refused, with it used."""
        plain = serialization.load_pem_private_key(Path(self.key).read_bytes(), None)
        form = serialization.PrivateFormat.PKCS8, serialization.BestAvailableEncryption(b"open sesame")
        path = self.write("encrypted", plain.private_bytes(serialization.Encoding.PEM, *form))
        self.assertIn("the key is encrypted; give its password as tls.key_password", self.refused(key=path))
        self.assertIn("or tls.key_password is wrong", self.refused(key=path, key_password="close sesame"))
        for key in (path, self.key):
            context_of(Tls(certificate=self.certificate, key=key, key_password="open sesame"))

    def test_required_client_certificate_needs_authority(self):
        """Client certificates required, and no authority named."""
        self.assertIn("client_ca", self.refused(client_required=True))

    def test_valid_files_are_accepted(self):
        """And files that are as they should be."""
        self.assertTrue(verifyObject(IOpenSSLServerConnectionCreator, TlsContexts(self.options(), Clock())))


class ConnectionTests(TlsCase):
    """Connections inside of TLS."""

    def test_stream_works_over_tls(self):
        """The stream form, both ways; the label says TLS."""
        door = self.door(on_receive=echo)
        client = TlsClient(door.connect())
        client.send(binary_stream(publication("one")))
        self.assertEqual((door.gate.last.names, door.gate.last.peer.transport), (["one"], "tls"))
        door.turn()
        client.pump()
        self.assertEqual(client.received, encode_stream(publication("one")))

    def test_websocket_works_over_tls(self):
        """WebSocket, with frames right behind the handshake; the label says so."""
        door = self.door()
        client = TlsClient(door.connect())
        client.send(request_head() + websocket_frames(publication("one")))
        self.assertIn(b" 101 ", client.received)
        self.assertEqual((door.gate.last.names, door.gate.last.peer.transport), (["one"], "wss"))

    def test_tls_1_2_is_minimum_version(self):
        """TLS 1.3 is spoken, 1.2 too, older versions are not; of protocols HTTP/1.1 is chosen."""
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
        """relay's own is one, and none is needed; a client that speaks only others is told so by an alert."""
        for spoken, chosen in (((b"relay/1",), b"relay/1"), ((), b"")):
            client = TlsClient(self.door().connect(), spoken=spoken)
            client.pump()
            self.assertEqual(client.tls.get_alpn_proto_negotiated(), chosen)
        error = self.assertRaises(SSL.Error, TlsClient(self.door().connect(), spoken=(b"h2",)).pump)
        self.assertIn("no application protocol", str(error))

    def test_mqtt_alpn_needs_mqtt_listener(self):
        """The name is accepted by listeners that have MQTT, and by no others."""
        door = self.door()
        self.assertRaises(SSL.Error, TlsClient(door.connect(), spoken=(b"mqtt",)).pump)
        context = context_of(Tls(certificate=self.certificate, key=self.key), ("mqtt",))
        self.patch(TlsContexts, "serverConnectionForTLS", lambda *_: SSL.Connection(context, None))
        client = TlsClient(self.door().connect(), spoken=(b"mqtt",))
        client.pump()
        self.assertEqual(client.tls.get_alpn_proto_negotiated(), b"mqtt")

    def test_plain_text_is_rejected(self):
        """Plain text on a listener with TLS is no protocol of it."""
        door = self.door()
        transport = door.connect()
        transport.feed(binary_stream(publication()))
        self.assertEqual((transport.ended, door.gate.connections), ("lost", []))

    def test_plain_text_can_share_port_with_tls(self):
        """Where it is allowed, plain text and TLS are told apart on one port."""
        door = self.door()
        door.listener_context.plain = True
        door.connect().feed(binary_stream())
        TlsClient(door.connect()).send(binary_stream())
        self.assertEqual([each.peer.transport for each in door.gate.connections], ["tcp", "tls"])

    def test_tls_on_plain_listener_is_rejected(self):
        """TLS on a listener without it neither."""
        transport = Door("relay", "websocket").connect()
        transport.feed(b"\x16\x03\x01\x00\x05hello")
        self.assertEqual(transport.ended, "lost")

    def test_handshake_garbage_closes_without_logging(self):
        """What begins like TLS and is none ends the connection, without a log entry."""
        door = self.door()
        for data in (b"\x16\x03\x01\x00\x05hello", b"\x16\x03\x03\xff\xff" + b"x" * 70_000):
            transport = door.connect()
            transport.feed(data, step=1000)
            self.assertEqual(transport.ended, "lost")
            transport.settle()
        self.assertEqual(door.listener_context.open, 0)

    def test_stalled_handshake_times_out(self):
        """The handshake time-out counts from the first byte to the first message inside of TLS."""
        door = self.door(timing=Timing(handshake_timeout_s=3.0))
        silent, greeting, talking = door.connect(), door.connect(), door.connect()
        greeting.feed(b"\x16\x03\x01\x02")
        TlsClient(talking).pump()
        door.pass_time(2.0)
        self.assertEqual(door.listener_context.expired, 0)
        door.pass_time(1.5)
        self.assertEqual([each.ended for each in (silent, greeting, talking)], ["aborted"] * 3)
        self.assertEqual(door.listener_context.open, 0)

    def test_last_frame_arrives_before_tls_close(self):
        """The last frame arrives, then TLS is closed; who does not answer that is cut off."""
        for answers in (True, False):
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
            if answers:
                client.tls.shutdown()
                client.transport.feed(client.tls.bio_read(1000))
                self.assertEqual(client.transport.ended, "lost")
            door.pass_time(6)
            self.assertEqual(
                (door.listener_context.open, client.transport.ended), (0, "lost" if answers else "aborted")
            )

    def test_pause_reaches_socket_through_tls(self):
        """A pause reaches the socket through TLS, and so does its end."""
        door = self.door()
        client = TlsClient(door.connect())
        client.send(binary_stream())
        peer = door.gate.last.peer
        peer.pause("rate")
        self.assertEqual(client.transport.producerState, "paused")
        peer.resume("rate")
        self.assertEqual(client.transport.producerState, "producing")

    def test_proxy_header_precedes_tls(self):
        """A proxy that passes TLS through sends its header before it."""
        door = self.door(proxy_protocol=True)
        transport = door.connect()
        transport.feed(b"PROXY TCP4 203.0.113.9 10.0.0.1 1 2\r\n")
        TlsClient(transport).send(binary_stream())
        self.assertEqual(door.gate.last.peer.address, "203.0.113.9")


class ClientCertificateTests(TlsCase):
    """Certificates of clients."""

    def setUp(self) -> None:
        super().setUp()
        self.device = self.install(self.authority.issue("device-7"), "device")
        self.stranger = self.install(Authority("stranger").issue("device-7"), "stranger")
        self.trusted = self.write("authority.crt", self.authority.certificate)

    def name(self, required: bool, pair: tuple[str, str]) -> str:
        """What the peer's certificate is called, when the client shows ``pair``."""
        door = self.door(tls=self.options(client_ca=self.trusted, client_required=required))
        TlsClient(door.connect(), *pair).send(binary_stream())
        name: str = door.gate.last.peer.certificate
        return name

    def test_verified_certificate_names_the_peer(self):
        """The common name of a verified certificate is the peer's."""
        self.assertEqual(self.name(False, self.device), "device-7")
        self.assertEqual(self.name(True, self.device), "device-7")

    def test_certificate_applies_to_websocket(self):
        """On WebSocket, too."""
        door = self.door(tls=self.options(client_ca=self.trusted))
        TlsClient(door.connect(), *self.device).send(request_head())
        self.assertEqual(door.gate.last.peer.certificate, "device-7")

    def test_optional_certificate_may_be_missing(self):
        """One that is asked for and not required may be missing."""
        self.assertEqual(self.name(False, ("", "")), "")

    def test_required_certificate_must_be_present(self):
        """One that is required may not."""
        self.assertRaises((SSL.Error, IndexError), self.name, True, ("", ""))

    def test_certificate_from_other_authority_is_refused(self):
        """One of another authority is refused, whether required or not: its name is never believed."""
        for required in (False, True):
            self.assertRaises((SSL.Error, IndexError), self.name, required, self.stranger)


class ReloadTests(TlsCase):
    """Files that change while the listener runs."""

    def setUp(self) -> None:
        super().setUp()
        self.listener = self.door(tls=self.options(reload_check_s=10.0))

    def served(self) -> str:
        """The name in the certificate that a new connection gets."""
        client = TlsClient(self.listener.connect())
        client.pump()
        return client.server_name

    def test_new_certificate_is_reloaded(self):
        """A new certificate is served within ``reload_check_s``; connections that exist go on."""
        old = TlsClient(self.listener.connect())
        old.send(binary_stream(publication("one")))
        self.install(self.authority.issue("new.example"), "server")
        self.assertEqual(self.served(), "relay.example")
        self.listener.pass_time(10)
        self.assertEqual((self.served(), self.contexts.reloads), ("new.example", 1))
        old.send(encode_stream(publication("two")))
        self.assertEqual(self.listener.gate.connections[0].names, ["one", "two"])

    def test_replaced_file_is_reloaded_despite_older_time(self):
        """A file that another was renamed to is seen, too, though its time is older."""
        for name, data in zip(("server.crt", "server.key"), self.authority.issue("new.example"), strict=True):
            path = self.write("new", data)
            os.utime(path, ns=(0, 0))
            os.replace(path, self.path(name))
        self.listener.pass_time(10)
        self.assertEqual(self.served(), "new.example")

    def test_unchanged_files_are_not_reloaded(self):
        """Files that are as they were are not read again."""
        self.listener.pass_time(35)
        self.assertEqual((self.contexts.reloads, self.contexts.failures), (0, 0))

    def test_mismatched_files_keep_old_certificate(self):
        """While key and certificate do not fit, the old ones are served; when they do, the new ones."""
        certificate, key = self.authority.issue("new.example")
        self.write("server.crt", certificate)
        self.listener.pass_time(25)
        self.assertEqual((self.served(), self.contexts.failures), ("relay.example", 1))
        self.write("server.key", key)
        self.listener.pass_time(10)
        self.assertEqual(self.served(), "new.example")

    def test_removed_file_does_not_stop_serving(self):
        """A file that is gone is no reason to stop serving."""
        os.unlink(self.key)
        self.listener.pass_time(10)
        self.assertEqual((self.served(), self.contexts.failures), ("relay.example", 1))

    def test_new_configuration_applies_only_if_usable(self):
        """Another configuration counts at once; one that cannot be used changes nothing."""
        certificate, key = self.install(self.authority.issue("other.example"), "other")
        self.assertRaises(ConfigError, self.contexts.configure, Tls(certificate=certificate, key=self.key))
        self.assertEqual(self.served(), "relay.example")
        self.contexts.configure(Tls(certificate=certificate, key=key, reload_check_s=1.0))
        self.assertEqual(self.served(), "other.example")
        self.install(self.authority.issue("later.example"), "other")
        self.listener.pass_time(1)
        self.assertEqual(self.served(), "later.example")

    def test_stopped_listener_stops_watching_files(self):
        """A listener that stopped looks at nothing any more."""
        self.contexts.stop()
        os.unlink(self.key)
        self.listener.pass_time(30)
        self.assertEqual(self.contexts.failures, 0)
