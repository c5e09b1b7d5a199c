"""Tests for the Teleport and erpc protocols, using bytes captured from the original peers."""

from __future__ import annotations

import hashlib
import zlib
from types import SimpleNamespace
from typing import Any

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.compat.teleport.protocol import frames
from relay.compat.teleport.protocol.frames import CALL, PUSH, REPLY, V3, V6, VERSIONS, Frame, Status, Version
from relay.compat.teleport.protocol.mapping import JSON, PLAIN, name_of, route_of
from relay.config.teleport import Naming, Teleport
from relay.core.identity import Identity
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.samples.teleport_frames import (
    ADD,
    AUTH,
    BAD,
    HEARTBEAT,
    NOT_FOUND_3,
    OK,
    PULL_3,
    PUSH_3,
    ROUTE,
    STATUS,
    call,
)
from relay.test.support.strategies import runs
from relay.wire import filters, kinds
from relay.wire.handshake import Hello

REPLY_3 = bytes.fromhex(f"0000002c 66 00 0000000000000008 02 00000010 {ROUTE} 00000000 70 080c1008")
NOT_FOUND = bytes.fromhex("0000002d 00 0137 02 00 001f") + b"code=404&msg=Not%20Found&cause=\0\0\0"
PASS = bytes.fromhex(f"00000018 00 0131 05 00 {OK} 0000 73") + b"pass"
SAY = bytes.fromhex(f"00000262 00 0131 01 09 48656c6c6f2e536179 {OK} 0000 70") + bytes(581)
BYTES_MAX = 100_000


def read(data: bytes, version: Version = V6) -> Frame:
    return frames.read(version, data, BYTES_MAX)


def json_frame(content: bytes) -> bytes:
    """Return a frame of erpc's JSON protocol without filters."""
    return (1 + len(content)).to_bytes(4) + b"\0" + content


JSON_CALL = json_frame(
    b'{"seq":12,"mtype":1,"serviceMethod":"/math/echo","status":"code=0","meta":"k=v%20w","bodyCodec":106,'
    rb'"body":"\"a\\"b\n\""}'
)


class FrameTests(FramedCase):
    protocol = "teleport"

    def test_captured_frames_round_trip(self) -> None:
        for version, samples in (
            (V3, (PULL_3, REPLY_3, NOT_FOUND_3, PUSH_3)),
            (V6, (ADD, STATUS, NOT_FOUND, BAD, AUTH, PASS, HEARTBEAT, SAY)),
        ):
            for data in samples:
                self.assertIs(frames.detect_version(data, BYTES_MAX), version)
                self.assertEqual(frames.write(version, read(data, version)), data)
        self.assertEqual(read(BAD).status, Status(400, "Bad Message", "unexpected EOF"))
        self.assertEqual(read(NOT_FOUND_3, V3).status, Status(404, "Not Found"))

    @given(
        st.sampled_from(list(VERSIONS.values())),
        st.integers(1, 2**31 - 1),
        st.text(max_size=40),
        st.binary(),
        st.dictionaries(st.text("a &=~é", min_size=1), st.text(), max_size=3),
        st.sampled_from((b"", b"g", b"mg", b"gm")),
        st.none() | st.builds(Status, st.integers(1, 2000), st.text(), st.text()),
    )
    @runs(200)
    def test_round_trip(
        self, version: Version, seq: int, route: str, body: bytes, meta: dict[str, str], pipe: bytes, status: Any
    ) -> None:
        frame = Frame(REPLY, version.encode_seq(seq), route, JSON, body, meta or None, status, pipe)
        data = frames.write(version, frame)
        self.assertEqual((read(data, version), frames.detect_version(data, BYTES_MAX)), (frame, version))
        self.assertEqual(int(V6.encode_seq(seq), 36), seq)

    def test_transfer_filters_are_validated(self) -> None:
        """A gzip stream without a trailer is accepted. Oversized output, a bad MD5 and unknown filters are not."""

        def piped(ids: bytes, data: bytes) -> bytes:
            return (6 + len(ids) + len(data)).to_bytes(4) + b"f%c%b%b" % (len(ids), ids, data)

        packing = zlib.compressobj(5, wbits=31)
        unterminated = packing.compress(PULL_3[6:]) + packing.flush(zlib.Z_SYNC_FLUSH)
        summed = PULL_3[6:] + hashlib.md5(PULL_3[6:]).digest()
        for ids, data in ((b"g", unterminated), (b"m", summed)):
            self.assertEqual(read(piped(ids, data), V3).body, b"\x08\x0a\x10\x02")
        self.assertRaises(errors.FrameTooLarge, read, piped(b"g", zlib.compress(bytes(BYTES_MAX + 1), wbits=31)), V3)
        for ids, data in ((b"m", summed + b"x"), (b"x", PULL_3[6:]), (b"g", b"no gzip"), (b"ggggg", unterminated)):
            self.assertRaises(errors.RemoteProtocolError, read, piped(ids, data), V3)

    @given(st.sampled_from(("http", "rpc")), st.text("/.a%*$2E", max_size=20))
    @runs(300)
    def test_route_names_are_unique(self, naming: Naming, text: str) -> None:
        route = f"/{text}" if naming == "http" else text.lstrip("/")
        self.assertEqual(route_of(name_of(route), naming), route)

    def test_parser_handles_chunking_and_corruption(self) -> None:
        packed = frames.write(V6, Frame(CALL, b"2", "/a", JSON, b"[]", filters=b"mg"))
        self.assert_parses(lambda: (ADD, STATUS, HEARTBEAT, packed, BAD, AUTH), b"\xff" * 4)
        self.assert_parses(lambda: (PULL_3, PUSH_3, NOT_FOUND_3), b"\x01\0\0\0")


class FastPathTests(SynchronousTestCase):
    """Compares the optimized codec with the general one."""

    @given(st.binary(max_size=3), st.text(max_size=3), st.integers(0, 255), st.binary(max_size=3), st.data())
    @runs(300)
    def test_fast_codec_agrees(self, seq: bytes, route: str, codec: int, body: bytes, more: st.DataObject) -> None:
        reply = frames.write(V6, Frame(REPLY, seq, "", codec, body))
        self.assertEqual(frames.encode_plain_reply_header(seq, codec, len(body)) + body, reply)

        call = Frame(CALL, seq, route, codec, body)
        data = bytearray(frames.write(V6, call))
        self.assertEqual(frames.read_plain(bytes(data)), call)

        data[more.draw(st.integers(4, len(data) - 1))] = more.draw(st.integers(0, 255))
        corrupted = bytes(data[: more.draw(st.just(len(data)) | st.integers(5, len(data)))])
        parsed = frames.read_plain(corrupted)
        self.assertTrue(parsed is None or parsed == frames.read(V6, corrupted, 1000))


class PeerTests(FramedCase):
    protocol = "teleport"

    def test_route_with_slashes_reaches_a_name_with_an_escaped_dot(self) -> None:
        self.provide("user.a%2Eb")
        self.door.connect().feed(call("/user/a.b", b"1"))
        self.assertEqual(self.reply(b"2").name, "user.a%2Eb")

    def test_call_is_answered_in_its_own_version(self) -> None:
        self.provide("group.home.test", "math.add", "Hello.Say")
        old = self.door.connect()
        new = self.door.connect()
        old.feed(PULL_3)
        request = self.reply(b"\x08\x0c\x10\x08")
        self.assertEqual((request.codec, request.get(kinds.METADATA)), (kinds.PROTOBUF, {"a": "b"}))
        self.assertEqual(self.exchange(old), REPLY_3)

        new.feed(ADD)
        self.assertEqual(self.reply(15, metadata={"x": "y"}).body, b"[1,2,3,4,5]")
        self.assertEqual(read(self.exchange(new)), Frame(REPLY, b"1", "", JSON, b"15", {"x": "y"}))

        new.feed(SAY)
        self.assertEqual(len(self.reply(b"\x91\x01", codec=kinds.MSGPACK).body), 581)
        self.assertEqual(read(self.exchange(new)), Frame(REPLY, b"1", "", JSON, b"[1]"))

    def test_errors_use_each_versions_format(self) -> None:
        for name, version in VERSIONS.items():
            self.use(teleport=Teleport(version=name))  # type: ignore[arg-type]
            frame = Frame(CALL, version.encode_seq(7), "/no/such", JSON, filters=b"gm")
            reply = read(self.exchange(self.door.connect(), frames.write(version, frame)), version)
            expected = Status(404, "Not Found", "no provider is registered for procedure no.such")
            self.assertEqual((reply.seq, reply.status, reply.filters), (frame.seq, expected, b"gm"))

        self.provide("math.add")
        client = self.door.connect()
        client.feed(ADD)
        self.reply({"message": "too many", "data": 1}, kinds.ERROR, error=1404)
        self.assertEqual(read(self.exchange(client)).status, Status(1404, "too many"))

        self.exchange(client, PULL_3)
        self.assertNotEqual(client.ended, "")

    def test_pushes_work_both_ways(self) -> None:
        self.provide("push.*")
        old = self.door.connect()
        new = self.door.connect()
        self.exchange(old, PUSH_3)
        self.assertEqual(read(self.exchange(new, STATUS, HEARTBEAT)), Frame(REPLY, b"2", "", JSON, b"null"))
        received = [(push.name, push.get(kinds.METADATA)) for push in self.native.receive(kinds.PUSH)]
        self.assertEqual(received, [("push.test", {"tag": "from home-test"}), ("push.status", None)])

        self.core.pass_time(300)
        self.core.connect("bob").send(kinds.PUSH, "push.status", "x", session=list(self.core.hub.sessions)[-2])
        self.assertEqual(self.exchange(new), STATUS)

    def test_decompression_bomb_fails_only_its_message(self) -> None:
        large = b"a" * 500_000
        for options, version in ((Teleport(), V3), (Teleport(), V6), (Teleport(protocol="json"), frames.JSON)):
            self.use(teleport=replace(options, provides=("math.add",)))
            self.provide("note")
            client = self.door.connect()
            seq = version.encode_seq(1)
            for pipe in (b"g", b"gm", b"mg"):
                data = frames.write(version, Frame(CALL, seq, "/note", JSON, large, filters=pipe))
                reply = read(self.exchange(client, data), version)
                self.assertEqual((reply.seq, reply.status.code), (seq, 400))
                self.assertIn("limits.inflate_ratio_max", reply.status.cause)

            push = Frame(PUSH, seq, "/note", JSON, large, filters=b"g")
            self.assertEqual((self.exchange(client, frames.write(version, push)), self.native.receive()), (b"", []))

            pending = self.native.send(kinds.PULL, "math.add", [1])
            request = read(self.exchange(client), version)
            client.feed(frames.write(version, Frame(REPLY, request.seq, "", JSON, large, filters=b"g")))
            self.assertEqual(self.native.reply_to(pending).get(kinds.ERROR_CODE), errors.BadBody.code)
            self.assertEqual(client.ended, "")

    def test_oversized_frame_before_login_closes_the_connection(self) -> None:
        self.use(teleport=Teleport(auth=True))
        client = self.door.connect()
        self.exchange(client, frames.write(V6, Frame(CALL, b"1", "/a", JSON, bytes(500_000), filters=b"g")))
        self.assertEqual(client.ended, "half")

    def test_json_protocol_follows_erpc_escaping(self) -> None:
        """erpc escapes only quotation marks when it writes a body, but expects all escapes when it reads one."""
        self.use(teleport=Teleport(protocol="json"))
        self.provide("math.echo")
        client = self.door.connect()
        client.feed(JSON_CALL)
        request = self.reply(b'"a\\"\n"\xff', codec=kinds.RAW)
        self.assertEqual((request.body, request.get(kinds.METADATA)), (b'"a\\"b\\n"', {"k": "v w"}))
        header = b'{"seq":12,"mtype":2,"serviceMethod":"","status":"code=0","meta":"","bodyCodec":106,'
        self.assertEqual(self.exchange(client), json_frame(header + b'"body":"\\"a\\\\\\"\\u000a\\"\xff"}'))

    def test_json_parser_handles_chunking_and_corruption(self) -> None:
        self.use(teleport=Teleport(protocol="json"))
        packed = frames.write(frames.JSON, Frame(CALL, b"2", "/a", JSON, b"[]", filters=b"mg"))
        self.assert_parses(lambda: (JSON_CALL, packed), b"\xff" * 4)

    def call_with_metadata(self, route: str, metadata: bytes) -> Any:
        """Send a call whose metadata is this query string, and return the metadata that its provider receives."""
        self.provide("a")
        placeholder = {"k": "x" * (len(metadata) - 2)}
        data = frames.write(V6, Frame(CALL, b"1", route, JSON, b"1", placeholder))
        self.door.connect().feed(data.replace(b"k=" + placeholder["k"].encode(), metadata))
        return self.reply(1).get(kinds.METADATA)

    def test_repeated_metadata_keeps_every_value(self) -> None:
        self.assertEqual(self.call_with_metadata("/a", b"add=1&set=0&add=2&add=1"), {"add": "1, 2, 1", "set": "0"})

    def test_query_parameters_are_joined_with_the_metadata(self) -> None:
        self.assertEqual(self.call_with_metadata("/a?add=1&same=0", b"add=2&same=0"), {"add": "1, 2", "same": "0"})

    def test_last_of_repeated_users_counts(self) -> None:
        self.assertEqual(frames.parse_metadata(b"relay.user=ann&relay.user=bob"), {"relay.user": "bob"})

    def register_filter(self, unwrap: Any) -> None:
        own = SimpleNamespace(name="reverse", number=ord("r"), wrap=lambda body: body[::-1], unwrap=unwrap)
        filters.register(own)
        self.addCleanup(filters.unregister, own)

    def test_own_filter_is_removed_and_applied_to_the_reply(self) -> None:
        self.register_filter(lambda body, bytes_max: body[::-1])
        self.provide("a")
        client = self.door.connect()
        client.feed(frames.write(V6, Frame(CALL, b"1", "/a", JSON, b"[1,2]", filters=b"r")))
        self.assertEqual(self.reply(345).body, b"[1,2]")
        reply = self.exchange(client)
        self.assertTrue(reply.startswith(b"\1r543", 4))
        self.assertEqual(read(reply).body, b"345")

    def test_own_filter_cannot_exceed_the_limit(self) -> None:
        self.register_filter(lambda body, bytes_max: body[::-1] + bytes(bytes_max))
        data = frames.write(V6, Frame(CALL, b"1", "/a", JSON, b"1", filters=b"r"))
        self.assertRaises(errors.RemoteProtocolError, read, data)

    def test_routes_and_metadata_address_channels_and_users(self) -> None:
        client = self.door.connect()
        self.assertIsNone(read(self.exchange(client, call("/relay/subscribe", b"null", channel="room.*"))).status)
        event = read(self.exchange(client, call("/relay/publish", b"[1]", PUSH, channel="room.1")))
        self.assertEqual((event.type, event.route, event.body), (PUSH, "/room/1", b"[1]"))
        self.exchange(client, call("/note", b"[2]", PUSH, user="eve"))
        self.assertEqual([(push.name, push.body) for push in self.native.receive(kinds.PUSH)], [("note", b"[2]")])

    def test_peers_can_provide_procedures(self) -> None:
        self.use(teleport=Teleport(provides=("Math.*",), naming="rpc"))
        client = self.door.connect()
        for status, code in ((None, None), (Status(404), errors.NotFound.code), (Status(1200, "no", "why"), 1200)):
            seq = self.native.send(kinds.PULL, "Math.Add", [1, 2])
            request = read(self.exchange(client))
            self.assertEqual((request.type, request.route, request.body), (CALL, "Math.Add", b"[1,2]"))
            client.feed(frames.write(V6, Frame(REPLY, request.seq, "", JSON, b"3", None, status)))
            self.assertEqual(self.native.reply_to(seq).get(kinds.ERROR_CODE), code)
        self.assertEqual(self.native.reply_to(seq).body, b"no: why")

        seq = self.native.send(kinds.PULL, "Math.Add", b"\xc1", codec=kinds.MSGPACK)
        self.assertEqual((self.exchange(client), self.native.reply_to(seq).kind), (b"", kinds.ERROR))

    def test_auth_call_is_always_answered(self) -> None:
        self.assertEqual(read(self.exchange(self.door.connect(), AUTH)).status.code, 401)  # type: ignore[union-attr]
        self.use(teleport=Teleport(auth=True))
        identify = self.core.identify

        def checked(hello: Hello, peer: Any) -> Identity:
            if (hello.token, hello.password) not in (("client-auth-info-12345", ""), ("", "se:cret")):
                raise errors.Unauthenticated("wrong")
            return identify(hello, peer)  # type: ignore[return-value]

        self.core.identify = checked
        self.assertEqual(self.exchange(self.door.connect(), AUTH), PASS)
        login = frames.write(V6, Frame(frames.AUTH_CALL, b"1", "", JSON, b'"ann:se:cret"'))
        self.assertEqual(read(self.exchange(self.door.connect(), login)).codec, PLAIN)
        self.assertIn("ann", self.core.hub.realms["default"].users)

        for data, cause in ((AUTH[:-1] + b"6", "wrong"), (ADD, "AUTH_CALL is expected first (teleport.auth)")):
            client = self.door.connect()
            reply = read(self.exchange(client, data))
            self.assertEqual((reply.type, reply.status), (frames.AUTH_REPLY, Status(401, "Unauthorized", cause)))
            self.assertNotEqual(client.ended, "")
