"""Tests for the secure channel's handshake and records on a listener, without sockets."""

from __future__ import annotations

import json
import os
import stat
from base64 import b64encode
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from twisted.internet.error import ConnectionLost
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from relay.client.options import SecureChannel
from relay.client.transports.secure import SecureFraming
from relay.client.transports.stream import StreamFraming
from relay.config import Listener, Secure, Timing
from relay.config.auth import Auth, KeyUser, Permit
from relay.core.auth.grant import Declined
from relay.core.auth.public_key import KeyAuthenticator
from relay.errors import ConfigError
from relay.node.key_files import KnownKeys, load_identity
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import FakePeer
from relay.test.support.fixtures.listener import ListenerHarness, binary_stream, echo, publication
from relay.wire.binary import encode_stream
from relay.wire.handshake import Hello
from relay.wire.secure import MESSAGE_BYTES_MAX, PREFACE, ClientHandshake, fingerprint, public_identity
from relay.wire.secure_records import REKEY_S, StreamOpener, StreamSealer

NODE_KEY = bytes(range(32))
CLIENT_KEY = bytes(range(1, 33))


def secure_listener(plain: bool = False, **options: Any) -> ListenerHarness:
    listener = ListenerHarness(secure=Secure(plain=plain), on_receive=echo, **options)
    listener.listener_context.identity = NODE_KEY
    listener.listener_context.allows_unencrypted = plain
    return listener


class Client:
    def __init__(self, listener: ListenerHarness, private: bytes = b"", step: int = 0) -> None:
        self.door = listener
        self.transport: WireTransport = listener.connect()
        handshake = ClientHandshake(
            bytes(range(2, 34)), lambda identity: identity == public_identity(NODE_KEY), private
        )
        self.transport.feed(PREFACE + framed(handshake.hello), step)
        answer = self.transport.take()
        finish = handshake.receive(answer[2:])
        keys = handshake.keys
        assert keys is not None
        self.sealer = StreamSealer(keys.suite, keys.sending)
        self.opener = StreamOpener(keys.suite, keys.receiving)
        self.transport.feed(framed(finish), step)

    def send(self, data: bytes, step: int = 0) -> None:
        self.transport.feed(self.sealer.seal(data), step)
        self.door.turn()

    def receive(self) -> bytes:
        return b"".join(self.opener.receive(self.transport.take()))


def framed(message: bytes) -> bytes:
    return len(message).to_bytes(2) + message


class ChannelTests(SynchronousTestCase):
    def test_echo_at_any_chunking(self):
        for step in (0, 1, 7):
            client = Client(secure_listener(), step=step)
            client.send(binary_stream(publication()), step)
            self.assertEqual(client.receive(), encode_stream(publication()))

    def test_python_client_changes_its_key_hourly(self):
        listener = secure_listener()
        transport = listener.connect()
        clock = Clock()
        address = SimpleNamespace(key=fingerprint(public_identity(NODE_KEY)))
        framing = SecureFraming(StreamFraming("binary", 1000), address, SecureChannel(), os.urandom, clock.seconds)
        transport.feed(framing.opening)
        framing.receive(transport.take())
        transport.feed(framing.output)

        key_changes = []
        for seconds in (REKEY_S - 1, 1, 1, REKEY_S):
            clock.advance(seconds)
            before = framing._sealer._keys
            transport.feed(framing.encode(publication()))
            key_changes.append(framing._sealer._keys is not before)
        listener.turn()
        self.assertEqual(key_changes, [False, True, False, True])
        self.assertEqual(len(framing.receive(transport.take())), 4)

    def test_peer_has_transport_label_and_key(self):
        listener = secure_listener()
        Client(listener, CLIENT_KEY).send(binary_stream(publication()))
        peer = listener.gate.connections[0].peer
        self.assertEqual((peer.transport, peer.key), ("secure", b64encode(public_identity(CLIENT_KEY)).decode()))
        Client(listener).send(binary_stream(publication()))
        self.assertEqual(listener.gate.connections[1].peer.key, "")

    def test_plain_connections_need_opt_in(self):
        for plain in (False, True):
            listener = secure_listener(plain)
            transport = listener.connect()
            transport.feed(binary_stream(publication()))
            listener.turn()
            self.assertEqual(len(listener.gate.connections), int(plain))
            self.assertEqual((transport.ended, listener.listener_context.unknown), ("", 0) if plain else ("lost", 1))

    def test_only_stream_protocols_run_inside_channel(self):
        for data in (PREFACE + b"\0\x24", b"GET / HTTP/1.1\r\n\r\n"):
            client = Client(secure_listener())
            client.send(data)
            self.assertEqual(client.transport.ended, "lost")

    def test_broken_handshakes_are_closed_and_counted(self):
        good = ClientHandshake(bytes(range(2, 34)), lambda _: True).hello
        long = (MESSAGE_BYTES_MAX + 1).to_bytes(2)
        for data in (
            b"\0\0",
            b"\xff\xff",
            long,
            framed(b"\0" + good[1:]),
            framed(good) + framed(b"x" * 17),
            framed(b"\x01"),
        ):
            listener = secure_listener()
            transport = listener.connect()
            transport.feed(PREFACE + data)
            self.assertEqual(
                (transport.ended, listener.listener_context.unknown, listener.gate.connections), ("lost", 1, [])
            )

    def test_stalled_handshake_times_out(self):
        listener = secure_listener(timing=Timing(handshake_timeout_s=1.0))
        transport = listener.connect()
        transport.feed(PREFACE + b"\0")
        listener.pass_time(1.1)
        self.assertEqual((transport.ended, listener.listener_context.expired), ("aborted", 1))

    def test_tampered_record_ends_connection(self):
        """The core sees a lost connection, so the session can be resumed."""
        listener = secure_listener()
        client = Client(listener)
        client.send(binary_stream(publication()))

        record = bytearray(client.sealer.seal(encode_stream(publication())))
        record[-1] ^= 1
        client.transport.feed(bytes(record))
        listener.pass_time(0.1)
        self.assertEqual((client.transport.ended, listener.gate.connections[0].ends[0][1]), ("aborted", False))

    def test_truncation_differs_from_clean_close(self):
        for closes_cleanly in (True, False):
            listener = secure_listener()
            client = Client(listener)
            client.send(binary_stream(publication()))
            if closes_cleanly:
                client.transport.feed(client.sealer.end())
            client.transport.lose()
            connection = listener.gate.connections[0]
            text, clean = connection.ends[0]
            self.assertEqual(
                (clean, str(ConnectionLost("the secure channel was cut off")) in text),
                (closes_cleanly, not closes_cleanly),
            )

    def test_close_flushes_output_and_half_closes(self):
        listener = secure_listener()
        client = Client(listener)
        client.send(binary_stream(publication()))

        peer = listener.gate.connections[0].peer
        peer.send(b"waits")
        peer.close(1)
        listener.turn()
        self.assertEqual(client.receive(), encode_stream(publication()) + b"waits")
        self.assertEqual((client.opener.ended, client.transport.ended), (True, "half"))

    def test_other_keys_after_an_hour(self):
        listener = secure_listener(timing=Timing(heartbeat_s=100_000.0))
        client = Client(listener)
        client.send(binary_stream(publication()))
        self.assertEqual(client.receive(), encode_stream(publication()))

        listener.wheel.stop()
        listener.wheel.start()
        listener.pass_time(REKEY_S + 1)
        before = client.opener._keys
        self.assertEqual(client.receive(), b"")
        self.assertIsNot(client.opener._keys, before)

        client.transport.feed(client.sealer.rekey())
        client.send(encode_stream(publication()))
        self.assertEqual(client.receive(), encode_stream(publication()))


class FileTests(SynchronousTestCase):
    def setUp(self):
        self.folder = Path(self.mktemp())

    def test_key_is_created_once_and_private(self):
        key = load_identity(self.folder)
        self.assertEqual(load_identity(self.folder), key)
        self.assertEqual(stat.S_IMODE(os.stat(self.folder / "identity.key").st_mode), 0o600)

    def test_unusable_key_file_is_reported(self):
        self.folder.mkdir()
        file = self.folder / "identity.key"
        other = X25519PrivateKey.generate().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
        for content, words in ((b"nothing", "expected a private key in PEM"), (other, "expected an Ed25519 key")):
            file.write_bytes(content)
            error = self.assertRaises(ConfigError, load_identity, self.folder)
            self.assertTrue(str(error).startswith(f"{file}: ") and words in str(error), error)

        file.unlink()
        file.mkdir()
        self.assertIn("directory", str(self.assertRaises(ConfigError, load_identity, self.folder)))

    def test_known_keys_persist(self):
        file = self.folder / "relay" / "known_keys.json"
        known_keys = KnownKeys(file)
        known_keys["tcp://h:1"] = "SHA256:x"
        known_keys["tcp://h:2"] = "SHA256:y"
        del known_keys["tcp://h:2"]
        self.assertEqual(dict(KnownKeys(file)), {"tcp://h:1": "SHA256:x"})

        file.write_text("[]")
        self.assertRaises(ConfigError, KnownKeys, file)
        self.assertEqual(json.loads(file.read_text()), [])


class UserTests(SynchronousTestCase):
    def peer(self, key: str) -> Any:
        peer = FakePeer()
        peer.key = key
        return peer

    def test_key_authenticates_only_its_user(self):
        key = b64encode(public_identity(CLIENT_KEY)).decode()
        authenticator = KeyAuthenticator((KeyUser(name="ann", key=key, realm="r", subscriptions=("room.1",)),))
        identity = authenticator.authenticate(Hello(), self.peer(key))
        assert identity is not None
        self.assertEqual((identity.user, identity.realm, identity.subscriptions), ("ann", "r", ("room.1",)))
        self.assertIsNotNone(authenticator.authenticate(Hello(user="ann"), self.peer(key)))
        self.assertIsNone(authenticator.authenticate(Hello(token="t"), self.peer(key)))
        self.assertIsNone(authenticator.authenticate(Hello(), self.peer("")))
        self.assertRaises(Declined, authenticator.authenticate, Hello(user="bob"), self.peer(key))
        self.assertRaises(Declined, authenticator.authenticate, Hello(), self.peer("other"))

    def test_key_grants_the_configured_permissions(self):
        key = b64encode(public_identity(CLIENT_KEY)).decode()
        permit = Permit(subscribe=("news",))
        authenticator = KeyAuthenticator((KeyUser(name="ann", key=key, permissions=permit),))
        self.assertEqual(authenticator.authenticate(Hello(), self.peer(key)).permissions.permit, permit)

    def test_key_belongs_to_one_user(self):
        key = b64encode(public_identity(CLIENT_KEY)).decode()
        users = (KeyUser(name="ann", key=key), KeyUser(name="bob", key=key))
        self.assertRaises(ConfigError, KeyAuthenticator, users)
        self.assertIn("key", Auth().order)
        self.assertIsNone(Listener(address="tcp:0").secure)
