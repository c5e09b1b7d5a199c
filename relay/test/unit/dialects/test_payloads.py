"""Tests that an unusual payload fails at most one request or one delivery, in every protocol."""

from __future__ import annotations

import datetime
import decimal
import json
import math
import uuid

import cbor2
import msgspec
from hypothesis import example, given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import RejectionLog
from relay.dialects.wamp import serializers
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.events import EventsNode
from relay.test.support.fixtures.listener import ListenerHarness
from relay.test.support.fixtures.payloads import DUMP, Socket
from relay.test.support.fixtures.wamp import ROLES, WampNode
from relay.test.support.samples.wamp_codes import CALL, ERROR, HELLO, INVOCATION, PUBLISH, REGISTER, SUBSCRIBE, YIELD
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.lenient_json import repair_json

WHEN = datetime.datetime(2026, 5, 1, tzinfo=datetime.UTC)
SHARED = [{1: math.inf}, {None: 1}, {(1, 2): True}, math.nan, "\0text", "\0AAAA", b"", 5e9, WHEN, {b"k": b"v"}]
ODD = {
    "json": [89490200001234567890, "bye \ud83d", {"\ude00": 1}, math.nan, -math.inf, "NaN"],
    "msgpack": [*SHARED, msgspec.msgpack.Ext(5, b"\0"), [math.nan] * 5000],
    "cbor": [
        *SHARED,
        2**70,
        cbor2.CBORTag(REGISTER, b"ab"),
        cbor2.undefined,
        decimal.Decimal("1.50"),
        uuid.UUID(int=1),
        {1},
        cbor2.CBORSimpleValue(9),
        cbor2.CBORTag(REGISTER, bytes(50_000)),
    ],
}
UNCONVERTIBLE = {"msgpack": msgspec.Raw(b"\xa1\xff"), "cbor": cbor2.CBORTag(29, 0)}
ODD_BYTES = [b"\0\0\0d", b"\xd4\5\0", b"\x81\xc0\1", b"\x81\x90\1", b"[1e999]", b"[89490200001234567890]", b"[" * 2000]


def values(form):
    leaves = st.sampled_from(ODD[form] + [UNCONVERTIBLE.get(form)]) | st.floats() | st.text(max_size=4)
    return st.recursive(leaves, lambda inner: st.lists(inner, max_size=2) | st.fixed_dictionaries({"k": inner}))


PAYLOADS = st.one_of(
    *(st.tuples(st.just(form), values(form)) for form in ODD),
    st.tuples(st.sampled_from(("centrifuge", "relay")), values("json")),
    st.tuples(st.sampled_from(("mqtt", *kinds.CODECS)), st.sampled_from(ODD_BYTES) | st.binary(max_size=6)),
)


class PayloadTests(SynchronousTestCase):
    def setUp(self):
        self.node = EventsNode()
        self.core = self.node.core
        self.door = ListenerHarness("relay", "mqtt", "wamp", "centrifuge", "websocket", "http")
        self.door.listener_context.gate = self.core.gate

    def wamp(self, form, *request):
        client = Socket(self.door, "/ws", f"wamp.2.{form}", form)
        client.send([HELLO, "realm1", {"roles": ROLES}])
        if request:
            client.send(request)
        self.core.clock.advance(0)
        client.first = client.receive()[2:]
        return client

    def subscribe_with_every_protocol(self, name):
        """Return a subscriber of ``name`` for each protocol, with those that convert bodies first."""
        clients = {form: self.wamp(form, SUBSCRIBE, 1, {}, name) for form in ("msgpack", "cbor", "json")}
        clients["centrifuge"] = client = Socket(self.door, "/connection/websocket", "")
        client.send({"id": 1, "connect": {}})
        client.send({"id": 2, "subscribe": {"channel": name.replace(".", ":")}})
        clients["relay"] = client = Socket(self.door, "/ws", kinds.SUBPROTOCOL_JSON)
        client.send({"kind": "hello", "body": {}})
        client.send({"kind": "subscribe", "name": name, "seq": 1})
        transports = {key: socket.transport for key, socket in clients.items()}
        transports["mqtt"] = self.door.connect()
        transports["mqtt"].feed(mqtt.connect("c") + mqtt.subscribe(1, name.replace(".", "/")))
        transports["events"] = self.node.ask(f"?channel={name}").transport
        return clients, transports

    def take(self, transports):
        self.node.turn()
        self.door.turn()
        return {key: transport.take() for key, transport in transports.items()}

    @runs(40)
    @given(st.lists(PAYLOADS, min_size=1, max_size=6), st.sampled_from(("news.a", "kept.a")))
    @example([(form, value) for form in ODD for value in ODD[form]], "news.a")
    @example([(form, value) for form in ("centrifuge", "relay") for value in ODD["json"]], "news.a")
    @example([(codec, value) for codec in ("mqtt", *kinds.CODECS) for value in ODD_BYTES], "kept.a")
    def test_any_payload_from_any_protocol_to_all_protocols(self, payloads, name):
        self.setUp()
        clients, transports = self.subscribe_with_every_protocol(name)
        native = self.core.connect("native")
        native.send(kinds.SUBSCRIBE, name)

        for sender, value in payloads:
            self.take(transports)
            native.receive()
            if sender in DUMP:
                clients[sender].send([PUBLISH, 2, {"acknowledge": True, "exclude_me": False}, name, [value]])
            elif sender == "centrifuge":
                clients[sender].send({"id": 3, "publish": {"channel": name.replace(".", ":"), "data": value}})
            elif sender == "relay":
                clients[sender].send({"kind": "publish", "name": name, "body": value})
            elif sender == "mqtt":
                transports[sender].feed(mqtt.publish(name.replace(".", "/"), value))
            else:
                native.send(kinds.PUBLISH, name, value, codec=sender)

            received = self.take(transports)
            if sender in UNCONVERTIBLE and DUMP[sender](UNCONVERTIBLE[sender]) in DUMP[sender](value):
                self.assertTrue(received[sender])
            else:
                self.assertEqual(len([message for message in native.receive() if message.kind == kinds.EVENT]), 1)
                self.assertEqual([key for key in ("relay", "mqtt", "events") if not received[key]], [])

            native.send(kinds.PUBLISH, name, "marker")
            self.assertEqual([key for key, data in self.take(transports).items() if b"marker" not in data], [])

    def test_same_serializer_gets_the_same_event(self):
        for form in ("msgpack", "cbor"):
            sender = self.wamp(form)
            receiver = self.wamp(form, SUBSCRIBE, 1, {}, "news.a")
            for value in ODD[form]:
                sender.send([PUBLISH, 1, {}, "news.a", [value], {"k": value}])
                (frame,) = receiver.frames()
                self.assertTrue(frame.endswith(DUMP[form]([[value], {"k": value}])[1:]), value)

    def test_undefined_arguments_are_not_forwarded(self):
        sender = self.wamp("cbor")
        receiver = self.wamp("cbor", SUBSCRIBE, 1, {}, "news.a")
        sender.send([PUBLISH, 1, {}, "news.a", cbor2.undefined, {1: 2}])
        sender.send([PUBLISH, 1, {}, "news.a", [{1: 2}], cbor2.undefined])
        self.assertEqual([message[4:] for message in receiver.receive()], [[[], {1: 2}], [[{1: 2}]]])

    def test_same_serializer_gets_the_same_call_result_and_error(self):
        self.core = WampNode().core
        self.door.listener_context.gate = self.core.gate
        value = {1: math.inf}
        for form in ("msgpack", "cbor"):
            caller = self.wamp(form)
            callee = self.wamp(form, REGISTER, 1, {}, form)
            for head in ([YIELD], [ERROR, INVOCATION]):
                caller.send([CALL, 1, {}, form, [value]])
                (invocation,) = callee.receive()
                error_uri = ["app.failed"] if head[0] == ERROR else []
                callee.send([*head, invocation[1], {}, *error_uri, [value]])
                self.assertEqual((invocation[-1], caller.receive()[0][-1]), ([value], [value]))

    def test_unconvertible_payload_fails_its_call(self):
        self.core = WampNode().core
        self.door.listener_context.gate = self.core.gate
        for form, value in UNCONVERTIBLE.items():
            caller = self.wamp(form)
            callee = self.wamp(form, REGISTER, 1, {}, form)
            caller.send([CALL, 1, {}, form, [value]])
            caller.send([CALL, 2, {}, form])
            callee.send([YIELD, callee.receive()[0][1], {}, [value]])
            self.assertEqual([message[:3] for message in caller.receive()], [[ERROR, CALL, 1], [ERROR, CALL, 2]])

        caller = self.wamp("msgpack")
        callee = self.wamp("json", REGISTER, 1, {}, "large")
        caller.send([CALL, 1, {}, "large"])
        callee.send([YIELD, callee.receive()[0][1], {}, [2**70]])
        self.assertEqual([message[:3] for message in caller.receive()], [[ERROR, CALL, 1]])

    def test_original_is_retained_but_cannot_be_forged(self):
        self.wamp("cbor", PUBLISH, 1, {"retain": True}, "kept.a", [{1: math.inf}])
        receiver = self.wamp("cbor", SUBSCRIBE, 1, {"get_retained": True}, "kept.a")
        self.assertEqual(receiver.first[0][-1], [{1: math.inf}])
        self.core.connect().send(kinds.PUBLISH, "kept.a", 1, metadata={"wamp.cbor": "gYH3"})
        self.assertEqual(receiver.receive()[0][-1], [1])

    def test_retained_value_that_cannot_be_encoded_holds_no_read_slot(self):
        publisher = self.core.connect()
        publisher.send(kinds.PUBLISH, "room.1", b"[89490200001234567890]", codec=kinds.JSON, flags=kinds.RETAINED)
        publisher.send(kinds.PUBLISH, "room.2", "other", flags=kinds.RETAINED)
        for _ in range(self.core.config.history.recoveries_max + 1):
            client = self.wamp("msgpack", SUBSCRIBE, 1, {"match": "prefix", "get_retained": True}, "room.")
            self.assertEqual([message[-1] for message in client.first], [["other"]])
            client.transport.lose()

    def rejections(self):
        log = RejectionLog(lambda: 0, 10)
        self.core.hub.on_refused = log.request
        self.door.listener_context.on_dropped = log.message
        return log

    def test_every_skipped_delivery_is_recorded(self):
        log = self.rejections()
        publisher = self.core.connect()
        body = b"[89490200001234567890]"
        publisher.send(kinds.SUBSCRIBE, "news.a")
        self.wamp("msgpack", SUBSCRIBE, 1, {}, "news.a")
        publisher.send(kinds.PUBLISH, "news.a", body, codec=kinds.JSON)
        self.assertEqual([rejection.name for rejection in log], ["news.a"])
        for name, topic, match in (("room.1", "room.", "prefix"), ("kept.a", "kept.a", "exact")):
            log = self.rejections()
            publisher.send(kinds.PUBLISH, name, body, codec=kinds.JSON, flags=kinds.RETAINED)
            self.wamp("msgpack", SUBSCRIBE, 1, {"match": match, "get_retained": True}, topic)
            self.assertEqual([rejection.name for rejection in log], [name])

    def test_centrifuge_records_a_skipped_history_entry(self):
        log = self.rejections()
        publisher = self.core.connect()
        for body in (b"{", b"1"):
            publisher.send(kinds.PUBLISH, "kept.a", body, codec=kinds.JSON)
        client = Socket(self.door, "/connection/websocket", "")
        client.send({"id": 1, "connect": {}})
        client.receive()
        client.send({"id": 2, "history": {"channel": "kept:a", "limit": -1}})
        self.core.clock.advance(0)
        self.assertEqual([message["data"] for message in client.receive()[0]["history"]["publications"]], [1])
        self.assertEqual([(rejection.kind, rejection.name) for rejection in log], [("history", "kept.a")])

    def test_surrogate_in_a_name_fails_only_its_request(self):
        client = Socket(self.door, "/ws", kinds.SUBPROTOCOL_JSON)
        client.send({"kind": "hello", "body": {}})
        client.receive()
        client.send({"kind": "publish", "seq": 1, "name": "news.\ud83d", "body": 1})
        client.send({"kind": "publish", "seq": 2, "name": "news.\ufffd", "body": math.nan})
        self.assertEqual(
            [(message["kind"], message.get("seq")) for message in client.receive()], [("error", 1), ("reply", 2)]
        )

    def test_bug_in_an_encoder_affects_only_its_protocol(self):
        _, transports = self.subscribe_with_every_protocol("news.a")
        self.take(transports)
        self.patch(serializers.MsgPackSerializer, "tail", lambda self, parts: 1 / 0)
        self.core.connect().send(kinds.PUBLISH, "news.a", "marker")
        self.assertEqual([key for key, data in self.take(transports).items() if not data], ["msgpack", "cbor"])
        self.assertTrue(self.flushLoggedErrors(ZeroDivisionError))

    def test_leading_zero_byte_arrives_as_bytes(self):
        clients, transports = self.subscribe_with_every_protocol("news.a")
        self.take(transports)
        transports["mqtt"].feed(mqtt.publish("news/a", b"\0\0\0d"))
        self.core.connect().send(kinds.PUBLISH, "news.a", b"\0\0\0d", codec=kinds.TEXT)
        self.assertEqual([message[-1] for message in clients["json"].receive()], [["\0AAAAZA=="]] * 2)
        self.assertEqual([message[-1] for message in clients["cbor"].receive()], [[b"\0\0\0d"]] * 2)

    def test_repair_changes_only_invalid_values(self):
        value = ["\ud83d", "😀", "\\ud83d", 'a "NaN', math.nan, -math.inf]
        self.assertEqual(json.loads(repair_json(json.dumps(value).encode())), ["\ufffd", *value[1:4], None, None])

    def test_anonymous_authid_is_the_same_everywhere(self):
        node = WampNode()
        one = node.client()
        other = node.client()
        authid = one.welcome["authid"]
        self.assertEqual(other.ask(CALL, {}, "wamp.session.get", [one.session])[3][0]["authid"], authid)
        one.subscribe("a")
        for option, count in (("eligible_authid", 1), ("exclude_authid", 0)):
            other.send(PUBLISH, 9, {option: [authid]}, "a")
            self.assertEqual(len(one.receive()), count)

    def test_large_tag_filter_is_rejected(self):
        guest = self.core.connect()
        seq = guest.send(kinds.SUBSCRIBE, "news.a", {"tags": {"k": "x" * 10_000}}, seq=5)
        self.assertIn(b"limits.metadata_bytes_max", guest.reply_to(seq).body)
