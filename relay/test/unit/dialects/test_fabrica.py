"""Tests for the Fabrica Net and Janus protocols."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from typing import Any

import msgspec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from hypothesis import given
from hypothesis import strategies as st

from relay import errors
from relay.compat.fabrica.janus_auth import JanusAuthenticator
from relay.compat.fabrica.protocol import packets
from relay.compat.fabrica.protocol.keys import decrypt, load_keys
from relay.compat.fabrica.protocol.packets import Packet
from relay.config import Config, Listener
from relay.config.auth import EVERYTHING, Auth, JanusTokens, Permit
from relay.config.fabrica import Fabrica, Janus
from relay.core.auth.chain import AuthenticatorChain
from relay.core.identity import Identity
from relay.node.checks.config import problems
from relay.protocols.listener_context import ListenerContext
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.samples.fabrica_packets import (
    CLIENT_SIGNS,
    HANDSHAKE,
    HEARTBEAT,
    KEYS,
    NOW,
    SERVER_SIGNS,
    SHARED,
    example,
    framed,
    secret,
)
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.handshake import Hello
from relay.wire.protobuf_fields import FlatMessage, encode_flat_message

NUMBERS = st.integers(-(2**63), 2**63 - 1)
TOKEN_KEY = "0123456789abcdef0123456789abcdef"
ANSWER = bytes.fromhex(
    "00000072 0a6c 0a20 ce8d3ad1ccb633ec7b70c17814a5c76ecd029685050d344745ba05870e587d59 1240"
    "0f0aa11591eb8607fecca48eb8f3e7de7cd790504a1baee2e609d61b19411662"
    "693bf58d74f501d4b18b530e8c00b5825484768b06a16f845a46370950fb7003 1880e6fe8907 2801 2001 2801"
)


class FabricaTests(FramedCase):
    protocol = "fabrica"

    def test_example_login_echo_and_push_work(self) -> None:
        self.provide("fabrica.**")
        client = self.door.connect()
        client.feed(example(1, 0, b"Hi! 100"))
        self.native.send(kinds.PUSH, "fabrica.2.0", b"too early", session=self.session())
        call = self.reply(b"auth success")
        self.assertEqual((call.name, call.body, call.get(kinds.ORDERING_KEY)), ("fabrica.1.0", b"Hi! 100", "player:1"))
        self.assertEqual(self.exchange(client, example(2, 5, b"Hello Alice!")), example(1, 0, b"auth success"))
        self.assertEqual(self.reply(b"Hello Bob!").get(kinds.METADATA), {"obj": "1", "index": "5"})

        for name in ("fabrica.2.0", "other"):
            self.native.send(kinds.PUSH, name, b"news", session=self.session(), metadata={"obj": "1"})
        self.assertEqual(self.exchange(client), example(2, 5, b"Hello Bob!") + example(2, 0, b"news"))
        self.assert_logged("'other' is not a packet name")

    def test_failed_or_skipped_login_closes_connection(self) -> None:
        self.provide("fabrica.**")
        refused = self.door.connect()
        hasty = self.door.connect()
        refused.feed(example(1, 0, b"wrong"))
        self.reply(b"no", kinds.ERROR, error=errors.Denied.code)
        self.assertEqual((self.exchange(refused), refused.ended), (b"", "half"))

        self.exchange(hasty, example(1, 0, b"") + example(2, 0, b""))
        self.assertEqual(
            ([packet.name for packet in self.native.receive(kinds.PULL)], hasty.ended), (["fabrica.1.0"], "half")
        )

    def test_raw_packs_pass_through(self) -> None:
        self.use(fabrica=Fabrica(packets="raw"))
        self.provide("fabrica.*")
        client = self.door.connect()
        for name, answer in (("fabrica.auth", b"yes"), ("fabrica.pack", b""), ("fabrica.pack", bytes(16_385))):
            client.feed(framed(b"hi"))
            self.assertEqual(self.reply(answer).name, name)
        self.assertEqual(self.exchange(client), framed(b"yes"))
        self.assert_logged("a pack of 16385 bytes was dropped")

        self.core.pass_time(59)
        self.assertEqual(client.ended, "")
        self.core.pass_time(14)
        self.assertEqual(client.ended, "half")

    @given(st.builds(Packet, *[NUMBERS] * 4, st.binary() | st.just(bytes(11_000)), ver=NUMBERS))
    @runs(100)
    def test_round_trip(self, packet: Packet) -> None:
        self.assertEqual(packets.from_protobuf(packets.to_protobuf(packet), 11_000), packet)
        self.assertEqual(packets.from_json(msgspec.json.encode(packet)), packet)
        self.assertEqual(
            packets.mod_and_seq_of("p", packets.name_of("p", packet.mod, packet.seq)), (packet.mod, packet.seq)
        )

    def test_parser_handles_chunking_and_corruption(self) -> None:
        self.assert_parses(lambda: (example(1, 0, b"Hi! 100"),), (16_385).to_bytes(4))


class JanusTests(FramedCase):
    protocol = "janus"

    def options(self) -> dict[str, Any]:
        return {"janus": KEYS}

    def use(self, *more: str, config: Config | None = None, **options: Any) -> None:
        """Use the time, server key and tokens of the test vectors."""
        super().use(*more, config=config, **options)
        self.core.wall_offset_s = NOW - self.core.hub.unix_time()
        self.patch(ListenerContext, "random_bytes", lambda _, size: b"\x02" * size)
        tokens = JanusAuthenticator(JanusTokens(key=TOKEN_KEY, permissions=EVERYTHING), self.core.hub.unix_time)

        def identify(hello: Hello, peer: Any) -> Identity:
            identity = tokens.authenticate(hello, peer)
            if identity is None:
                raise errors.Unauthenticated
            return Identity(identity.user, "default", identity.permissions, identity.method)

        self.core.identify = identify

    def client(self) -> WireTransport:
        transport = self.door.connect()
        self.assertEqual(self.exchange(transport, HANDSHAKE), ANSWER)
        return transport

    def test_session_has_the_configured_role(self) -> None:
        tokens = JanusAuthenticator(JanusTokens(key=TOKEN_KEY, authrole="player"), self.core.hub.unix_time)
        chain = AuthenticatorChain(
            Auth(), self.core.clock, None, None, (), self.core.hub.unix_time, factories=[lambda *args: [tokens]]
        )
        self.core.identify = chain.identify
        self.client()
        (session,) = (session for session in self.core.hub.sessions.values() if session.identity.method == "janus")
        self.assertEqual(session.identity.known_as, "player")
        self.assertEqual(chain.revalidate(session.identity).known_as, "player")

    def test_session_has_the_configured_permissions_and_subscriptions(self) -> None:
        settings = JanusTokens(key=TOKEN_KEY, permissions=Permit(call=("game.*",)), subscriptions=("news",))
        tokens = JanusAuthenticator(settings, self.core.hub.unix_time)
        chain = AuthenticatorChain(
            Auth(), self.core.clock, None, None, (), self.core.hub.unix_time, factories=[lambda *args: [tokens]]
        )
        self.core.identify = chain.identify
        self.client()
        (session,) = (session for session in self.core.hub.sessions.values() if session.identity.method == "janus")
        self.assertEqual(session.identity.permissions.permit, settings.permissions)
        self.assertEqual(list(session.subscriptions), ["news"])

    def packets(self, client: WireTransport, *data: bytes) -> Iterator[Packet]:
        unread = self.exchange(client, *data)
        while unread:
            end = 4 + int.from_bytes(unread[:4])
            yield packets.from_protobuf(decrypt(SHARED, unread[4:end]) or b"", 10**6)
            unread = unread[end:]

    def test_heartbeat_is_answered_and_replay_closes(self) -> None:
        client = self.client()
        self.assertEqual(
            list(self.packets(client, HEARTBEAT)), [Packet(1, 2, 42, 1, encode_flat_message((1, NOW), (2, 1)), ver=0)]
        )
        self.assertEqual(([packet.seq for packet in self.packets(client, HEARTBEAT)], client.ended), ([4], "half"))

    def test_calls_errors_and_pushes_become_packets(self) -> None:
        self.provide("janus.3.*", "janus.6.*")
        client = self.client()
        for index, (mod, obj, key) in enumerate(((3, 0, "player:42"), (6, 9, "room:9")), 1):
            client.feed(secret(Packet(mod, 1, obj, index, bytes(30_000))))
            call = self.reply(bytes(40_000))
            self.assertEqual((call.get(kinds.ORDERING_KEY), len(call.body)), (key, 30_000))
            self.assertEqual(list(self.packets(client)), [Packet(mod, 1, obj or 42, index, bytes(40_000), ver=0)])

        client.feed(secret(Packet(5, 1, 0, 3)))
        self.native.send(kinds.PUSH, "janus.3.9", b"news", user="42")
        self.core.sessions.close(self.core.hub.sessions[self.session()], kinds.KICKED)
        received = [(packet.mod, packet.seq, packet.data) for packet in self.packets(client)]
        self.assertEqual(received, [(1, 3, b""), (3, 9, b"news"), (1, 4, b"\x08\x04")])

    def test_invalid_handshake_closes_silently(self) -> None:
        """The cases are a bad signature, a bad token, clock skew, an expired token, and no handshake."""
        for data, ahead_s in (
            (HANDSHAKE.replace(b"\x1e\x05", b"\x1e\x06"), 0),
            (HANDSHAKE.replace(b"8Uzi", b"9Uzi"), 0),
            (HANDSHAKE, 6),
            (HANDSHAKE.replace(encode_flat_message((5, NOW)), encode_flat_message((5, NOW + 10**8 + 1))), 10**8 + 1),
            (HEARTBEAT, 0),
        ):
            self.use()
            self.core.wall_offset_s += ahead_s
            client = self.door.connect()
            self.assertEqual((self.exchange(client, data), client.ended), (b"", "half"))

    def test_unencrypted_mode_skips_keys_and_limits_size(self) -> None:
        self.use(janus=Janus(encrypted=False))
        client = self.door.connect()
        answer = FlatMessage(packets.from_protobuf(self.exchange(client, HANDSHAKE)[4:], 0).data or b"")
        self.assertEqual((answer.data(1), answer.data(2)), (bytes(32), b""))
        self.assertEqual(
            packets.from_protobuf(self.exchange(client, framed(encode_flat_message((4, 1), (5, 2))))[4:], 0).seq, 2
        )

        self.exchange(client, framed(encode_flat_message((1, zlib.compress(bytes(2**21))), (20, 1))))
        self.assertEqual(client.ended, "half")

    def test_pem_keys_are_accepted_and_validated(self) -> None:
        client = CLIENT_SIGNS.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
        server = SERVER_SIGNS.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        keys = load_keys(Janus(client_key=client, server_key=server))
        self.assertEqual((keys.client, keys.server.private_bytes_raw()), (load_keys(KEYS).client, b"\x04" * 32))

        for options, words in (
            (Janus(), "are needed"),
            (Janus(client_key="x", server_key=server), "client_key: expected"),
            (Janus(client_key=client, server_key=client), "server_key: expected"),
        ):
            listener = Listener(address="tcp:0:interface=127.0.0.1", protocols=("janus",), janus=options)
            self.assertIn(words, "".join(problems(Config(listeners=(listener,)))))
        self.assertRaises(errors.ConfigError, JanusAuthenticator, JanusTokens(key="short"), self.core.hub.unix_time)

    def test_parser_handles_chunking_and_corruption(self) -> None:
        self.assert_parses(lambda: (HANDSHAKE,), b"\xff" * 4)
