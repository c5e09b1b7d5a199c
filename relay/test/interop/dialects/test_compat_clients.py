"""Checks the ``relay.test.interop.compat`` clients against captured traffic, and runs them against a real node."""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from twisted.trial.unittest import SynchronousTestCase

from relay.test.interop.compat import cable, due, fabrica, janus, majula, table, teleport
from relay.test.interop.compat.fields import fields_of, protobuf
from relay.test.interop.compat.teleport import AUTH_CALL, AUTH_REPLY, CALL, PUSH, REPLY, Message
from relay.test.interop.compat.with_fabrica import ACCOUNT_KEY, CLIENT_KEY, SERVER_KEY


def parse_bytes(text: str) -> bytes:
    """Decode hexadecimal digits, with literal text between bars."""
    parts = enumerate(text.split("|"))
    return b"".join(part.encode() if index % 2 else bytes.fromhex(part) for index, part in parts)


class CapturedBytesTests(SynchronousTestCase):
    """The test clients must match captures of the original clients in order to stand in for them."""

    def test_due_client_matches_captured_bytes(self) -> None:
        for form, frame, text in (
            (due.Format(), due.Frame(1, 1, b"hello world"), "00000010 00 0001 0001 |hello world|"),
            (due.Format(), due.Frame(2, 0, b""), "00000005 00 0002 0000"),
            (due.Format("big", 4, 4), due.Frame(1, 1, b"hi"), "0000000b 00 00000001 00000001 6869"),
            (due.Format(), due.Heartbeat(), "00000001 80"),
        ):
            self.assertEqual((form.pack(frame), form.unpack(parse_bytes(text))), (parse_bytes(text), frame))

    def test_teleport_client_matches_captured_bytes(self) -> None:
        test, ok = "/group/home/test", "0006 |code=0|"
        for version, message, text in (
            (
                "3",
                Message(CALL, 8, test, b"\x08\x0a\x10\x02", "p", {"a": "b"}),
                f"0000002f 66 00 0000000000000008 01 00000010 |{test}| 00000003 613d62 70 080a1002",
            ),
            (
                "3",
                Message(REPLY, 8, test, b"\x08\x0c\x10\x08", "p"),
                f"0000002c 66 00 0000000000000008 02 00000010 |{test}| 00000000 70 080c1008",
            ),
            (
                "3",
                Message(REPLY, 7, "/group/home/nosuch", code=404, text="Not Found"),
                "00000072 66 00 0000000000000007 02 00000012 |/group/home/nosuch| 00000048"
                "|X-Reply-Error=%7B%22code%22%3A404%2C%22message%22%3A%22Not%20Found%22%7D| 6a",
            ),
            (
                "3",
                Message(PUSH, 0, "/push/test?tag=from home-test", b'{"your_id":"call-1"}'),
                "00000049 66 00 0000000000000000 03 0000001d |/push/test?tag=from home-test| 00000000 6a"
                '|{"your_id":"call-1"}|',
            ),
            (
                "7",
                Message(CALL, 1, "Hello.Say", bytes(581), "p"),
                f"00000262 00 0131 01 09 |Hello.Say| {ok} 0000 70 {bytes(581).hex()}",
            ),
            (
                "7",
                Message(CALL, 1, "/math/add", b"[1,2,3,4,5]", metadata={"author": "andeya"}),
                f"00000035 00 0131 01 09 |/math/add| {ok} 000d |author=andeya| 6a |[1,2,3,4,5]|",
            ),
            (
                "7",
                Message(PUSH, 1, "/push/status", b'"x"'),
                f"00000023 00 0131 03 0c |/push/status| {ok} 0000 6a 227822",
            ),
            (
                "7",
                Message(REPLY, 7, codec="\0", code=404, text="Not Found"),
                "0000002d 00 0137 02 00 001f |code=404&msg=Not%20Found&cause=| 0000 00",
            ),
            (
                "7",
                Message(REPLY, 9, codec="\0", code=400, text="Bad Message", cause="unexpected EOF"),
                "0000003f 00 0139 02 00 0031 |code=400&msg=Bad%20Message&cause=unexpected%20EOF| 0000 00",
            ),
            (
                "7",
                Message(AUTH_CALL, 1, "", b"client-auth-info-12345", "s"),
                f"0000002a 00 0131 04 00 {ok} 0000 73 |client-auth-info-12345|",
            ),
            ("7", Message(AUTH_REPLY, 1, "", b"pass", "s"), f"00000018 00 0131 05 00 {ok} 0000 73 |pass|"),
            (
                "7",
                Message(CALL, 2, "/heartbeat", metadata={"hb_": "3"}),
                f"00000023 00 0132 01 0a |/heartbeat| {ok} 0005 |hb_=3| 6a",
            ),
        ):
            data = parse_bytes(text)
            self.assertEqual((teleport.pack(message, version), teleport.unpack(data, version)), (data, message))

    def test_cable_client_matches_captured_bytes(self) -> None:
        for fields, text in (
            ((cable.CONNECT, (1, "1", "2", "tok")), "000a 01 0131 0132 03746f6b 00"),
            ((cable.CONNECT, (1, "1", "2", "tok"), {3: "2"}), "000d 01 0131 0132 03746f6b 01 030132"),
            ((cable.CONNACK, (1,)), "1002 01 00"),
            ((cable.PING, (), {3: "2"}), "5004 01 030132"),
            ((cable.PONG,), "6001 00"),
            ((cable.MESSAGE, (0,), {}, b"hello world"), "200d 00 00 |hello world|"),
            ((cable.MESSAGE, (0,), {1: "u7"}, b"hi"), "2008 00 01 01027537 6869"),
            ((cable.MESSAGE, (1,), {2: "c1"}, b"hi"), "2008 01 01 02026331 6869"),
            ((cable.MESSAGE, (0,), {}, bytes(1022)), f"240400 00 00 {bytes(1022).hex()}"),
            ((cable.REQUEST, (0, "test")), "3008 0000 04 |test| 00"),
            ((cable.RESPONSE, (0, 200)), "4004 0000 c8 00"),
            ((cable.CLOSE, (8,)), "7002 08 00"),
        ):
            packet = cable.Packet(*fields)
            data = parse_bytes(text)
            self.assertEqual((cable.pack(packet), cable.unpack(data), cable.size(data)), (data, packet, len(data)))

    def test_fabrica_client_matches_captured_bytes(self) -> None:
        self.assertEqual(
            fabrica.to_json(fabrica.Packet(1, 0, 1, data=b"Hi! 100")),
            b'{"mod":1,"seq":0,"obj":1,"index":0,"data":"SGkhIDEwMA==","data_version":0,"conn_id":0,"frag_id":0,'
            b'"frag_count":0,"frag_index":0}',
        )

    def test_janus_client_matches_derived_bytes(self) -> None:
        """These bytes were derived from Janus's definitions, not captured."""
        ours, theirs = (X25519PrivateKey.from_private_bytes(byte * 32) for byte in (b"\1", b"\2"))
        public = "a4e09292b651c278b9772c569f5fa9bb13d906b46ab68c9df9dc2b4409f8a209"
        token = "BQUFBQUFBQUFBQUF8Uzi5lZ7cfBTjOjgwYgMRi2FymDtsXzzwzA="
        signed = CLIENT_KEY.sign(bytes.fromhex(public)).hex()
        self.assertEqual(janus.token_for(ACCOUNT_KEY, 42, 2_000_000_000, b"\5" * 12), token.encode())
        self.assertEqual(
            janus.pack(janus.greeting(ours, CLIENT_KEY, token.encode(), 1_900_000_000)),
            parse_bytes(f"0aa201 0a20 {public} 1240 {signed} 1a34 |{token}| 2001 2880e6fe8907 2001 2801"),
        )
        key = theirs.public_key().public_bytes_raw()
        signed = SERVER_KEY.sign(key).hex()
        reply = janus.unpack(parse_bytes(f"0a6c 0a20 {key.hex()} 1240 {signed} 1880e6fe8907 2801 2001 2801"))
        self.assertEqual((reply.mod, reply.seq, fields_of(reply.data)[0]), (1, 1, {3: 1_900_000_000, 5: 1}))
        heartbeat = janus.pack(fabrica.Packet(1, 2, index=1, data=protobuf({1: 1_900_000_001})))
        self.assertEqual(
            janus.seal(ours.exchange(theirs.public_key()), heartbeat, b"\6" * 12),
            b"\6" * 12 + parse_bytes("e55202c8794ed3aa7e5c84fb213388b40a9d6e4aeff6bc09366249e2ac37"),
        )

    def test_majula_client_matches_captured_bytes(self) -> None:
        self.assertEqual(
            majula.pack(majula.register("py1", "default_token", 1_700_000_000, 42)),
            b'\2\0\0\xc3{"Type":5,"Data":"py1|1700000000|42|c92d8d688dd8b442e6527c622db6645e","BundleTo":null,'
            b'"Entity":"","From":"py1","To":"","Route":"","TTL":0,"Lost":false,"VersionSeq":0,"LastSender":"",'
            b'"InvokeId":0}',
        )


class NodeTests(SynchronousTestCase):
    def test_all_scenarios_pass(self) -> None:
        """Runs the rows of ``python -m relay.test.interop five`` that need neither Go nor a second node."""
        with table.serving() as node:
            for row, problem in table.outcomes(node, table.ROWS):
                if problem:
                    self.fail(f"{table.line(row)}\n{problem}\n{node.log[-2000:]}")
            self.assertNotIn("Traceback", node.log)
