"""Tests for connecting, authenticating and disconnecting with MQTT 3.1.1 and 5."""

from __future__ import annotations

import base64
import hashlib
import hmac
from collections.abc import Awaitable
from typing import Any

import jwt
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING, WampUser
from relay.core.auth.wamp import WampAuthenticator
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.dialects import challenge_auth
from relay.dialects.mqtt import codec
from relay.errors import Unauthenticated
from relay.interfaces import IPeer
from relay.test.support.fixtures.mqtt import V3, V5, MqttClient, MqttNode, Published, connect, publish, subscribe
from relay.test.support.samples.mqtt_codes import (
    AUTH,
    BAD_AUTHENTICATION_METHOD,
    BAD_USER_OR_PASSWORD,
    CLIENT_ID_NOT_VALID,
    CONNACK,
    CONTINUE_AUTHENTICATION,
    DISCONNECT,
    DISCONNECT_PACKET,
    KEEP_ALIVE_TIMEOUT,
    NO_MATCHING_SUBSCRIBERS,
    NOT_AUTHORIZED,
    PINGREQ_PACKET,
    PINGRESP,
    PROTOCOL_ERROR,
    PUBACK,
    PUBREC,
    REAUTHENTICATE,
    SESSION_TAKEN_OVER,
    SUBACK,
)
from relay.wire.handshake import Hello


class ConnectingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()

    def test_protocol_versions_are_negotiated(self) -> None:
        """MQTT 3.1 is treated as 3.1.1."""
        self.assertEqual(self.node.connected("a").welcome, (CONNACK, 0, 0))
        welcome = self.node.connected("b", V5).welcome
        limits = {codec.RECEIVE_MAX: 1000, codec.PACKET_MAX: 1_048_576, codec.ALIAS_MAX: 100}
        self.assertEqual(welcome, (CONNACK, 0, 0, limits))

        old = MqttClient(self.node, V3)
        self.assertEqual(
            old.exchange(
                connect("c").replace(b"\0\x04MQTT\x04", b"\0\x06MQIsdp\x03").replace(b"\x10\x0d", b"\x10\x0f")
            ),
            [(CONNACK, 0, 0)],
        )

        for level, answer in ((3, b"\x20\x02\0\x01"), (6, b"\x20\x03\0\x84\0"), (255, b"\x20\x03\0\x84\0")):
            client = MqttClient(self.node, V3)
            client.send_raw(connect("c", level))
            self.assertTrue(client.ended)
            self.assertTrue(client.transport.take().startswith(answer[:1] + b""), level)

    def test_first_packet_must_be_connect(self) -> None:
        for data in (PINGREQ_PACKET, b"\x30\x03\0\x01a", b"\x10\x06\0\x04MQXX", b"\x00"):
            client = MqttClient(self.node, V3)
            client.send_raw(data)
            self.assertEqual((client.receive(), client.ended), ([], True), data)

    def test_empty_client_id_is_assigned(self) -> None:
        """MQTT 3.1.1 requires an ID for a persistent session."""
        welcome = self.node.connected("", V5).welcome
        self.assertTrue(welcome[3][codec.ASSIGNED_ID].startswith("mqtt-"))
        self.assertEqual(self.node.connected("", V3).welcome, (CONNACK, 0, 0))
        for level, client, refused in ((V3, "", (CONNACK, 0, 2)), (V3, "x" * 256, (CONNACK, 0, 2))):
            other = self.node.client(client, level, clean=False)
            self.assertEqual((other.receive(), other.ended), ([refused], True))
        self.assertEqual(self.node.client("a\nb", V5).receive()[0][:3], (CONNACK, 0, CLIENT_ID_NOT_VALID))

    def test_refused_client_gets_reason(self) -> None:

        def refuse(hello: object, peer: object) -> Identity:
            raise Unauthenticated("wrong user or password")

        self.node.core.identify = refuse
        self.assertEqual(self.node.client("a", user="ann", password=b"x").receive(), [(CONNACK, 0, 4)])
        self.assertEqual(self.node.client("a").receive(), [(CONNACK, 0, 5)])
        response = self.node.client("a", V5, user="ann", password=b"x").receive()
        self.assertEqual(response, [(CONNACK, 0, BAD_USER_OR_PASSWORD, {codec.REASON: "wrong user or password"})])

    def test_packets_may_precede_connack(self) -> None:
        client = MqttClient(self.node, V3)
        response = client.exchange(connect("a"), subscribe(1, "t"), publish("t", b"hi"), PINGREQ_PACKET)
        self.assertEqual(response, [(CONNACK, 0, 0), (SUBACK, 1, 0), Published("t", b"hi"), (PINGRESP,)])

    def test_all_at_once_before_the_login_is_checked(self) -> None:
        """Packets sent during a slow login wait for it, also when a session is resumed."""
        self.node.connected("a", clean=False).subscribe("old")
        identify = self.node.core._identify
        waiting: Deferred[None] = Deferred()

        async def identify_slowly(hello: Hello, peer: IPeer) -> Identity:
            await waiting
            return identify(hello, peer)

        self.node.core.identify = identify_slowly
        client = MqttClient(self.node, V3)
        data = subscribe(1, "t"), publish("t", b"1", 1, 5), publish("old", b"2", 2, 6), PINGREQ_PACKET
        self.assertEqual(client.exchange(connect("a", clean=False), *data), [])

        waiting.callback(None)
        self.assertEqual(
            client.receive(),
            [
                (CONNACK, 1, 0),
                (PINGRESP,),
                (SUBACK, 1, 0),
                Published("t", b"1"),
                (PUBACK, 5, 0),
                Published("old", b"2"),
                (PUBREC, 6, 0),
            ],
        )
        self.assertEqual(client.exchange(publish("old", b"2", 2, 6, again=True)), [(PUBREC, 6, 0)])

    def test_same_client_id_takes_over_connection(self) -> None:
        one = self.node.connected("a", V5)
        self.node.connected("a", V5)
        self.assertEqual(one.receive()[0][:2], (DISCONNECT, SESSION_TAKEN_OVER))
        self.assertTrue(one.ended)

    def test_keep_alive_expires_after_one_and_a_half_periods(self) -> None:
        quick, slow, never = (
            self.node.connected(name, V5, keep_alive=seconds) for name, seconds in (("a", 10), ("b", 100), ("c", 0))
        )
        self.node.core.pass_time(14.5)
        self.assertFalse(quick.ended)
        self.node.core.pass_time(4)
        self.assertEqual(quick.receive()[0][:2], (DISCONNECT, KEEP_ALIVE_TIMEOUT))

        for _ in range(4):
            self.node.core.pass_time(90)
            self.assertEqual(slow.exchange(PINGREQ_PACKET), [(PINGRESP,)])
        self.assertFalse(never.ended)

    def test_disconnect_closes_connection(self) -> None:
        client = self.node.connected("a")
        self.assertEqual((client.exchange(DISCONNECT_PACKET), client.ended), ([], True))
        self.assertEqual(len(self.node.core.hub.sessions), 0)


class AuthenticatingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = MqttNode()
        secret = "pbkdf2$1000$32$pepper$" + challenge_auth.salted_key("pencil", "pepper", 1000, 32)
        users = (WampUser(name="ann", secret=secret, permissions=EVERYTHING),)
        authenticator = WampAuthenticator(users, self.node.core.hub.unix_time)
        self.tokens = {"good": "ann", "later": "ann", "other": "bob"}

        def identify(hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity]:
            identity = authenticator.authenticate(hello, peer)
            if identity is not None:
                return identity  # type: ignore[no-any-return]
            if hello.token not in self.tokens:
                raise Unauthenticated("no such token")
            return Identity(self.tokens[hello.token], "default", permissions_for(EVERYTHING, ""), "test")

        self.node.core.identify = identify

    def send_auth(self, client: MqttClient, code: int, method: str, data: bytes) -> Any:
        (response,) = client.exchange(
            codec.packet(AUTH, bytes((code,)), codec.properties({codec.METHOD: method, codec.DATA: data}))
        )
        return response

    def scram(self, password: str) -> tuple[MqttClient, Any, str]:
        """Log in with SCRAM-SHA-256. Return the client, the last packet, and the expected server signature."""
        first = "n=ann,r=abc"
        client = self.node.client(
            "a", V5, properties={codec.METHOD: "SCRAM-SHA-256", codec.DATA: f"n,,{first}".encode()}
        )
        ((kind, code, properties),) = client.receive()
        self.assertEqual((kind, code, properties[codec.METHOD]), (AUTH, CONTINUE_AUTHENTICATION, "SCRAM-SHA-256"))
        challenge = properties[codec.DATA].decode()
        parts = dict(part.split("=", 1) for part in challenge.split(","))
        self.assertTrue(parts["r"].startswith("abc"))

        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(parts["s"]), int(parts["i"]))
        key = hmac.digest(salted, b"Client Key", "sha256")
        final = f"c=biws,r={parts['r']}"
        text = f"{first},{challenge},{final}".encode()
        signature = hmac.digest(hashlib.sha256(key).digest(), text, "sha256")
        proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()
        expected = base64.b64encode(hmac.digest(hmac.digest(salted, b"Server Key", "sha256"), text, "sha256")).decode()
        return (
            client,
            self.send_auth(client, CONTINUE_AUTHENTICATION, "SCRAM-SHA-256", f"{final},p={proof}".encode()),
            f"v={expected}",
        )

    def test_scram_authenticates_both_sides(self) -> None:
        client, welcome, expected = self.scram("pencil")
        self.assertEqual((welcome[:3], welcome[3][codec.DATA].decode()), ((CONNACK, 0, 0), expected))
        self.assertEqual(client.publish("t", b"x", 1), [(PUBACK, 1, NO_MATCHING_SUBSCRIBERS)])
        _, refused, _ = self.scram("pen")
        self.assertEqual(refused[:3], (CONNACK, 0, BAD_USER_OR_PASSWORD))

    def test_reauthentication_needs_same_user(self) -> None:
        method = {codec.METHOD: "relay-token", codec.DATA: b"good"}
        client = self.node.connected("a", V5, properties=method)
        self.assertEqual(
            self.send_auth(client, REAUTHENTICATE, "relay-token", b"later"), (AUTH, 0, {codec.METHOD: "relay-token"})
        )

        for token in (b"none", b"other"):
            client = self.node.connected("a", V5, properties=method)
            self.assertEqual(
                self.send_auth(client, REAUTHENTICATE, "relay-token", token)[:2], (DISCONNECT, NOT_AUTHORIZED)
            )
            self.node.core.pass_time(0.1)
            self.assertTrue(client.ended)

    def test_password_may_be_a_jwt(self) -> None:
        seen: list[tuple[str, str, str]] = []

        def identify(hello: Hello, peer: IPeer) -> Identity:
            seen.append((hello.user, hello.password, hello.token))
            return Identity("ann", "default", permissions_for(EVERYTHING, ""), "test")

        self.node.core.identify = identify
        token = jwt.encode({"sub": "ann"}, jwt.Key.load("s" * 32, "HS256"))
        for password in ("my.pass.word", "192.168.1", "eat.more.fish!", token):
            self.node.connected("a", user="ann", password=password.encode())
        self.assertEqual(seen[3], ("", "", token))
        self.assertEqual([login[1] for login in seen[:3]], ["my.pass.word", "192.168.1", "eat.more.fish!"])

    def test_misused_auth_packets_are_refused(self) -> None:
        self.assertEqual(
            self.node.client("a", V5, properties={codec.METHOD: "x"}).receive()[0][:3],
            (CONNACK, 0, BAD_AUTHENTICATION_METHOD),
        )
        first = {codec.METHOD: "SCRAM-SHA-256", codec.DATA: b"n,,n=ann,r=abc"}
        client = self.node.client("a", V5, properties=first)
        client.receive()
        self.assertEqual(client.publish("t")[0][:3], (CONNACK, 0, PROTOCOL_ERROR))
