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
from relay.wire.handshake import Hello


class Connecting(SynchronousTestCase):
    """CONNECT and CONNACK."""

    def setUp(self) -> None:
        self.node = MqttNode()

    def test_protocol_versions_are_negotiated(self) -> None:
        """3.1.1 and 5 are spoken, 3.1 is taken for 3.1.1; to others the answer is one that they understand."""
        self.assertEqual(self.node.connected("a").welcome, (0x20, 0, 0))
        welcome = self.node.connected("b", V5).welcome
        limits = {codec.RECEIVE_MAX: 1000, codec.PACKET_MAX: 1_048_576, codec.ALIAS_MAX: 100}
        self.assertEqual(welcome, (0x20, 0, 0, limits))
        old = MqttClient(self.node, V3)
        self.assertEqual(
            old.asked(connect("c").replace(b"\0\x04MQTT\x04", b"\0\x06MQIsdp\x03").replace(b"\x10\x0d", b"\x10\x0f")),
            [(0x20, 0, 0)],
        )
        for level, answer in ((3, b"\x20\x02\0\x01"), (6, b"\x20\x03\0\x84\0"), (255, b"\x20\x03\0\x84\0")):
            client = MqttClient(self.node, V3)
            client.raw(connect("c", level))
            self.assertTrue(client.ended)
            self.assertTrue(client.transport.take().startswith(answer[:1] + b""), level)

    def test_first_packet_must_be_connect(self) -> None:
        """After a Network Connection is established, the first packet must be CONNECT: nothing is sent to others."""
        for data in (b"\xc0\0", b"\x30\x03\0\x01a", b"\x10\x06\0\x04MQXX", b"\x00"):
            client = MqttClient(self.node, V3)
            client.raw(data)
            self.assertEqual((client.heard(), client.ended), ([], True), data)

    def test_empty_client_id_is_assigned(self) -> None:
        """An empty one is replaced by one of relay's, which MQTT 5 hears of; 3.1.1 needs one for what lasts."""
        welcome = self.node.connected("", V5).welcome
        self.assertTrue(welcome[3][codec.ASSIGNED_ID].startswith("mqtt-"))
        self.assertEqual(self.node.connected("", V3).welcome, (0x20, 0, 0))
        for level, client, refused in ((V3, "", (0x20, 0, 2)), (V3, "x" * 256, (0x20, 0, 2))):
            other = self.node.client(client, level, clean=False)
            self.assertEqual((other.heard(), other.ended), ([refused], True))
        self.assertEqual(self.node.client("a\nb", V5).heard()[0][:3], (0x20, 0, 0x85))

    def test_refused_client_gets_reason(self) -> None:
        """Who may not come in hears why."""

        def refuse(hello: object, peer: object) -> Identity:
            raise Unauthenticated("wrong user or password")

        self.node.core.identify = refuse
        self.assertEqual(self.node.client("a", user="ann", password=b"x").heard(), [(0x20, 0, 4)])
        self.assertEqual(self.node.client("a").heard(), [(0x20, 0, 5)])
        found = self.node.client("a", V5, user="ann", password=b"x").heard()
        self.assertEqual(found, [(0x20, 0, 0x86, {codec.REASON: "wrong user or password"})])

    def test_packets_may_precede_connack(self) -> None:
        """A client need not wait for CONNACK: what it sends is handled in order."""
        client = MqttClient(self.node, V3)
        found = client.asked(connect("a"), subscribe(1, "t"), publish("t", b"hi"), b"\xc0\0")
        self.assertEqual(found, [(0x20, 0, 0), (0x90, 1, 0), Published("t", b"hi"), (0xD0,)])

    def test_all_at_once_before_the_login_is_checked(self) -> None:
        """Also where that takes a while, and where a session goes on."""
        self.node.connected("a", clean=False).subscribe("old")
        identify = self.node.core._identify
        waiting: Deferred[None] = Deferred()

        async def later(hello: Hello, peer: IPeer) -> Identity:
            await waiting
            return identify(hello, peer)

        self.node.core.identify = later
        client = MqttClient(self.node, V3)
        data = subscribe(1, "t"), publish("t", b"1", 1, 5), publish("old", b"2", 2, 6), b"\xc0\0"
        self.assertEqual(client.asked(connect("a", clean=False), *data), [])
        waiting.callback(None)
        self.assertEqual(
            client.heard(),
            [
                (0x20, 1, 0),
                (0xD0,),
                (0x90, 1, 0),
                Published("t", b"1"),
                (0x40, 5, 0),
                Published("old", b"2"),
                (0x50, 6, 0),
            ],
        )
        self.assertEqual(client.asked(publish("old", b"2", 2, 6, again=True)), [(0x50, 6, 0)])

    def test_same_client_id_takes_over_connection(self) -> None:
        """A client id is one connection's: the older one hears so, and ends."""
        one = self.node.connected("a", V5)
        self.node.connected("a", V5)
        self.assertEqual(one.heard()[0][:2], (0xE0, 0x8E))
        self.assertTrue(one.ended)

    def test_keep_alive_expires_after_one_and_a_half_periods(self) -> None:
        """A client is lost after one and a half keep alives of silence, and not before; without one never."""
        quick, slow, never = (
            self.node.connected(name, V5, keep_alive=seconds) for name, seconds in (("a", 10), ("b", 100), ("c", 0))
        )
        self.node.core.pass_time(14.5)
        self.assertFalse(quick.ended)
        self.node.core.pass_time(4)
        self.assertEqual(quick.heard()[0][:2], (0xE0, 0x8D))
        for _ in range(4):
            self.node.core.pass_time(90)
            self.assertEqual(slow.asked(b"\xc0\0"), [(0xD0,)])
        self.assertFalse(never.ended)

    def test_disconnect_closes_connection(self) -> None:
        """DISCONNECT closes the connection."""
        client = self.node.connected("a")
        self.assertEqual((client.asked(b"\xe0\0"), client.ended), ([], True))
        self.assertEqual(len(self.node.core.hub.sessions), 0)


class Authenticating(SynchronousTestCase):
    """AUTH, and its methods."""

    def setUp(self) -> None:
        self.node = MqttNode()
        made = "pbkdf2$1000$32$pepper$" + challenge_auth.salted_key("pencil", "pepper", 1000, 32)
        users = (WampUser(name="ann", secret=made),)
        known = WampAuthenticator(users, self.node.core.hub.wall)
        self.tokens = {"good": "ann", "later": "ann", "other": "bob"}

        def identify(hello: Hello, peer: IPeer) -> Identity | Awaitable[Identity]:
            found = known.authenticate(hello, peer)
            if found is not None:
                return found  # type: ignore[no-any-return]  # a coroutine
            if hello.token not in self.tokens:
                raise Unauthenticated("no such token")
            return Identity(self.tokens[hello.token], "default", permissions_for(EVERYTHING, ""), "test")

        self.node.core.identify = identify

    def asked(self, client: MqttClient, code: int, method: str, data: bytes) -> Any:
        """What AUTH is answered with."""
        (found,) = client.asked(
            codec.packet(0xF0, bytes((code,)), codec.properties({codec.METHOD: method, 0x16: data}))
        )
        return found

    def scram(self, password: str) -> tuple[MqttClient, Any, str]:
        """A client that logs in by SCRAM-SHA-256, what it heard last, and the signature that it expects."""
        first = "n=ann,r=abc"
        client = self.node.client(
            "a", V5, properties={codec.METHOD: "SCRAM-SHA-256", codec.DATA: f"n,,{first}".encode()}
        )
        ((kind, code, said),) = client.heard()
        self.assertEqual((kind, code, said[codec.METHOD]), (0xF0, 0x18, "SCRAM-SHA-256"))
        question = said[codec.DATA].decode()
        parts = dict(each.split("=", 1) for each in question.split(","))
        self.assertTrue(parts["r"].startswith("abc"))
        salted = hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(parts["s"]), int(parts["i"]))
        key = hmac.digest(salted, b"Client Key", "sha256")
        final = f"c=biws,r={parts['r']}"
        text = f"{first},{question},{final}".encode()
        signature = hmac.digest(hashlib.sha256(key).digest(), text, "sha256")
        proof = base64.b64encode(bytes(a ^ b for a, b in zip(key, signature, strict=True))).decode()
        expected = base64.b64encode(hmac.digest(hmac.digest(salted, b"Server Key", "sha256"), text, "sha256")).decode()
        return client, self.asked(client, 0x18, "SCRAM-SHA-256", f"{final},p={proof}".encode()), f"v={expected}"

    def test_scram_authenticates_both_sides(self) -> None:
        """A password that never leaves the client; both sides prove that they know it."""
        client, welcome, expected = self.scram("pencil")
        self.assertEqual((welcome[:3], welcome[3][codec.DATA].decode()), ((0x20, 0, 0), expected))
        self.assertEqual(client.publish("t", b"x", 1), [(0x40, 1, 0x10)])
        _, refused, _ = self.scram("pen")
        self.assertEqual(refused[:3], (0x20, 0, 0x86))

    def test_reauthentication_needs_same_user(self) -> None:
        """A client goes on with another token of the same user; with any other its connection ends."""
        method = {codec.METHOD: "relay-token", codec.DATA: b"good"}
        client = self.node.connected("a", V5, properties=method)
        self.assertEqual(self.asked(client, 0x19, "relay-token", b"later"), (0xF0, 0, {codec.METHOD: "relay-token"}))
        for token in (b"none", b"other"):
            client = self.node.connected("a", V5, properties=method)
            self.assertEqual(self.asked(client, 0x19, "relay-token", token)[:2], (0xE0, 0x87))
            self.node.core.pass_time(0.1)
            self.assertTrue(client.ended)

    def test_password_may_be_a_jwt(self) -> None:
        """A JSON Web Token as password is one; a password with two dots is a password."""
        seen: list[tuple[str, str, str]] = []

        def identify(hello: Hello, peer: IPeer) -> Identity:
            seen.append((hello.user, hello.password, hello.token))
            return Identity("ann", "default", permissions_for(EVERYTHING, ""), "test")

        self.node.core.identify = identify
        token = jwt.encode({"sub": "ann"}, "s" * 32, "HS256")
        for password in ("my.pass.word", "192.168.1", "eat.more.fish!", token):
            self.node.connected("a", user="ann", password=password.encode())
        self.assertEqual(seen[3], ("", "", token))
        self.assertEqual([each[1] for each in seen[:3]], ["my.pass.word", "192.168.1", "eat.more.fish!"])

    def test_misused_auth_packets_are_refused(self) -> None:
        """Another method, packets that come too early, AUTH without a method."""
        self.assertEqual(self.node.client("a", V5, properties={codec.METHOD: "x"}).heard()[0][:3], (0x20, 0, 0x8C))
        first = {codec.METHOD: "SCRAM-SHA-256", codec.DATA: b"n,,n=ann,r=abc"}
        client = self.node.client("a", V5, properties=first)
        client.heard()
        self.assertEqual(client.publish("t")[0][:3], (0x20, 0, 0x82))
