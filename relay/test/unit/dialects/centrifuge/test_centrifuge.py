"""Frame-level tests for the Centrifuge protocol. ``test_centrifuge_clients`` tests the real SDKs."""

from __future__ import annotations

import base64
import json
import random
from unittest import mock

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge.protocol import commands
from relay.compat.centrifuge.protocol.channels import channel_of, name_of
from relay.config import Slow
from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.errors import Expired, RemoteProtocolError, Unauthenticated, Unavailable
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode, Json
from relay.test.support.samples.centrifuge_codes import (
    ALREADY_SUBSCRIBED,
    BAD_REQUEST,
    CLOSE_BAD_REQUEST,
    CLOSE_EXPIRED,
    CLOSE_FORCED,
    CLOSE_INSUFFICIENT_STATE,
    CLOSE_INVALID_TOKEN,
    CLOSE_NO_PONG,
    CLOSE_SERVER_ERROR,
    CLOSE_SHUTDOWN,
    CLOSE_SLOW,
    CLOSE_STALE,
    CLOSE_TOO_LARGE,
    CLOSE_TOO_MANY_REQUESTS,
    LIMIT_EXCEEDED,
    METHOD_NOT_FOUND,
    NOT_AVAILABLE,
    PERMISSION_DENIED,
    UNRECOVERABLE_POSITION,
)
from relay.test.support.samples.centrifuge_commands import SEEDS, lines
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message


def token(**claims: object) -> str:
    """Return an unsigned JWT."""
    return f"e30.{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip('=')}.x"


class ParsingTests(SynchronousTestCase):
    @given(st.lists(st.sampled_from(SEEDS), max_size=8), st.integers(0, 8))
    @runs(100)
    def test_commands_are_independent_of_framing(self, sent: list[object], at: int) -> None:
        parts = [lines(*sent[:at]), lines(*sent[at:])]
        parsed = [command for part in parts for command in commands.read(part, 10)]
        whole = list(commands.read(lines(*sent), 10))
        self.assertEqual(msgspec.json.encode(parsed), msgspec.json.encode(whole))
        self.assertEqual(len(parsed), len(sent))

    @given(st.one_of(st.binary(max_size=60), st.integers(0, 2**32)))
    @runs(300)
    def test_garbage_parses_or_raises_protocol_error(self, data: bytes | int) -> None:
        """An integer is the seed for mutating valid commands."""
        if isinstance(data, int):
            rng = random.Random(data)
            data = mutated(lines(*rng.sample(SEEDS, 2)), rng)
        try:
            list(commands.read(data, 10))
        except RemoteProtocolError as error:
            self.assertTrue(str(error))

    @given(st.text(min_size=1, max_size=20))
    @runs(200)
    def test_channel_names_round_trip(self, channel: str) -> None:
        self.assertEqual(channel_of(name_of(channel)), channel)


class SessionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = CentrifugeNode()

    def close_code(self, client: CentrifugeClient) -> int:
        client.receive()
        return client.closed

    def test_commands_may_share_frame_with_connect(self) -> None:
        client = CentrifugeClient(self.node)
        client.send(
            {"id": 1, "connect": {}},
            {"id": 2, "subscribe": {"channel": "a:b.c"}},
            {"id": 3, "publish": {"channel": "a:b.c", "data": {"x": 1}}},
            {"id": 4, "unsubscribe": {"channel": "no"}},
        )

        connected, subscribed, *others = client.receive()
        self.assertEqual((connected["id"], connected["connect"]["pong"]), (1, True))
        self.assertEqual(subscribed, {"id": 2, "subscribe": {}})
        info = {"user": "", "client": connected["connect"]["client"]}
        push = {"push": {"channel": "a:b.c", "pub": {"data": {"x": 1}, "info": info}}}
        self.assertEqual([frame for frame in others if frame.get("id") != 4], [push, {"id": 3, "publish": {}}])
        self.assertIn({"id": 4, "unsubscribe": {}}, others)

    def test_recoverable_errors_keep_connection(self) -> None:
        client = self.node.client()
        client.ask(subscribe={"channel": "a"})
        for request, code in (
            ({"subscribe": {"channel": "a"}}, ALREADY_SUBSCRIBED),
            ({"subscribe": {"channel": ""}}, BAD_REQUEST),
            ({"subscribe": {"channel": "b", "token": "x"}}, PERMISSION_DENIED),
            ({"publish": {"channel": "a"}}, BAD_REQUEST),
            ({"history": {"channel": "a"}}, NOT_AVAILABLE),
            ({"rpc": {"method": "nobody"}}, METHOD_NOT_FOUND),
            ({"history": {"channel": "kept:a", "since": {"offset": 1, "epoch": "other"}}}, UNRECOVERABLE_POSITION),
        ):
            self.assertEqual(client.ask(**request)["error"]["code"], code, request)
        self.assertEqual(client.closed, 0)

    def test_slow_client_is_closed_rather_than_missing_history_events(self):
        reader = self.node.client()
        slow_reader = self.node.client()
        for client in (reader, slow_reader):  # The first client causes the frames to be shared.
            client.ask(subscribe={"channel": "kept:a"})
        slow_reader.transport.producer.slow = Slow(queue_bytes_max=2000)
        slow_reader.transport.producer.pauseProducing()

        for _ in range(5):
            reader.ask(publish={"channel": "kept:a", "data": "x" * 1000})
        self.assertEqual(self.close_code(slow_reader), CLOSE_SLOW)

    def test_bodies_of_each_codec_are_converted(self) -> None:
        """The body that is not valid JSON is skipped."""
        client = self.node.client()
        client.ask(subscribe={"channel": "kept:a"})
        native = self.node.core.connect("ann")
        for codec, body in (
            (kinds.JSON, b'{"a":\n1}'),
            (kinds.JSON, b'{"a"'),
            (kinds.TEXT, b"a\nb"),
            (kinds.RAW, b"\xff"),
            (kinds.RAW, b""),
            (kinds.MSGPACK, b"\x92\x01\xc0"),
        ):
            native.connection.receive(Message(kinds.PUBLISH, "kept.a", body, codec))

        expected = [{"a": 1}, "a\nb", "/w==", None, [1, None]]
        self.assertEqual([frame["push"]["pub"]["data"] for frame in client.receive()], expected)
        history = client.ask(history={"channel": "kept:a", "limit": -1})["history"]
        self.assertEqual([publication["data"] for publication in history["publications"]], expected)

    def test_protocol_violation_closes_only_offender(self) -> None:
        witness = self.node.client()
        for sent, code in (
            (b"no", CLOSE_BAD_REQUEST),
            (b'{"id":2,"dance":{}}', CLOSE_BAD_REQUEST),
            (b'{"id":2,"connect":{}}', CLOSE_BAD_REQUEST),
            (b'{"publish":{}}', CLOSE_BAD_REQUEST),
            (b" " * 2_000_000, CLOSE_TOO_LARGE),
        ):
            client = self.node.client()
            client.send_raw(sent)
            self.assertEqual(self.close_code(client), code, sent[:30])

        early = CentrifugeClient(self.node)
        early.send({"id": 1, "publish": {"channel": "a", "data": 1}})
        self.assertEqual(self.close_code(early), CLOSE_BAD_REQUEST)
        self.assertEqual(witness.ask(publish={"channel": "a", "data": 1})["publish"], {})

    def test_refresh_needs_token_for_same_channels(self) -> None:
        """A token for other channels makes the client reconnect."""
        token = "e30.eyJjaGFubmVscyI6WyJhIl0sImI2NGluZm8iOiJleUp1SWpveGZRPT0ifQ.x"  # a; {"n": 1}
        client = self.node.client(token=token)
        (member,) = client.ask(presence={"channel": "a"})["presence"]["presence"].values()
        self.assertEqual(member["conn_info"], {"n": 1})
        self.assertIn("refresh", client.ask(refresh={"token": token}))

        client.send({"id": 9, "refresh": {"token": "e30.eyJjaGFubmVscyI6WyJiIl19.x"}})
        self.assertEqual(self.close_code(client), CLOSE_INSUFFICIENT_STATE)
        self.assertEqual(self.node.core.gate.metrics.closes["slow_consumer"], 0)

    def test_failed_refresh_records_its_cause(self) -> None:
        """The close is recorded with its cause, and a temporary failure lets the SDK reconnect."""
        closes = []
        self.node.core.gate.on_closed = lambda peer, session, reason, text, claim: closes.append((reason, text))
        for error, reason, code in (
            (Expired("too old"), kinds.EXPIRED, CLOSE_EXPIRED),
            (Unauthenticated("bad signature"), kinds.UNAUTHORIZED, CLOSE_INVALID_TOKEN),
            (Unavailable("no key set"), kinds.UNAVAILABLE, CLOSE_SERVER_ERROR),
        ):
            client = self.node.client()
            with mock.patch.object(self.node.core.gate, "identify", side_effect=error):
                client.send({"id": 9, "refresh": {"token": token()}})
            self.assertEqual(self.close_code(client), code)
            self.assertEqual(closes.pop(), (reason, f"the token could not be refreshed: {error}"))

    def test_connection_and_channel_info_are_shared(self) -> None:
        subscriptions = {"a": {"info": 1, "data": [2]}, "b": {"b64info": "Mw==", "b64data": "NA=="}, "c": {}, "d": None}
        client = self.node.client(token=token(info={"n": 1}, subs=subscriptions))
        self.assertEqual([client.welcome["subs"][name].get("data") for name in subscriptions], [[2], 4, None, None])
        members = {}
        for name in subscriptions:
            (members[name],) = client.ask(presence={"channel": name})["presence"]["presence"].values()
        self.assertEqual([members[name].get("chan_info") for name in subscriptions], [1, 3, None, None])
        self.assertEqual({json.dumps(member["conn_info"]) for member in members.values()}, {'{"n": 1}'})

        bare = self.node.client(token=token(subs={"e": {"info": "x"}}))
        (member,) = bare.ask(presence={"channel": "e"})["presence"]["presence"].values()
        self.assertEqual((member["chan_info"], "conn_info" in member), ("x", False))

    def test_binary_info_does_not_discard_other_claims(self) -> None:
        subscriptions = {"b": {"b64info": "AP8=", "b64data": "NA=="}}
        client = self.node.client(token=token(b64info="AP8=", channels=["a"], subs=subscriptions))
        self.assertEqual({name: each.get("data") for name, each in client.welcome["subs"].items()}, {"a": None, "b": 4})

    def test_invalid_base64_does_not_discard_other_claims(self) -> None:
        subscriptions = {"b": {"b64info": "é", "b64data": "NA=="}, "c": {"b64data": "A"}}
        client = self.node.client(token=token(b64info="Mw", channels=["a"], subs=subscriptions))
        data = {name: each.get("data") for name, each in client.welcome["subs"].items()}
        self.assertEqual(data, {"a": None, "b": 4, "c": None})

    def test_tag_filters_apply_live_and_recovered(self) -> None:
        node = CentrifugeNode(filter_nodes_max=4)
        native = node.core.connect("ann")
        tags = ({"t": "a", "p": "9"}, {"t": "b", "p": "10.0"}, {"t": "ab", "p": "x"}, {"t": ""}, None)

        def leaf(cmp: str, key: str = "t", **more: object) -> Json:
            return {"key": key, "cmp": cmp, **more}

        both = [leaf("eq", val="a"), leaf("gt", "p", val="9.5")]
        for tree, expected in (
            (leaf("eq", val="a"), [0]),
            (leaf("neq", val="a"), [1, 2, 3, 4]),
            (leaf("in", vals=["a", "b"]), [0, 1]),
            (leaf("nin", vals=["a", ""]), [1, 2]),
            (leaf("ex"), [0, 1, 2, 3]),
            (leaf("nex", "p"), [3, 4]),
            (leaf("sw", val="a"), [0, 2]),
            (leaf("ew", val="b"), [1, 2]),
            (leaf("ct", val="b"), [1, 2]),
            (leaf("gt", "p", val="9"), [1]),
            (leaf("gte", "p", val="9"), [0, 1]),
            (leaf("lt", "p", val="10"), [0]),
            (leaf("lte", "p", val="10"), [0, 1]),
            ({"op": "or", "nodes": both}, [0, 1]),
            ({"op": "and", "nodes": both}, []),
            ({"op": "not", "nodes": [leaf("eq", val="a")]}, [1, 2, 3, 4]),
        ):
            client = node.client()
            for channel in ("a", "kept:a"):
                self.assertIn("subscribe", client.ask(subscribe={"channel": channel, "tf": tree}), tree)
            for name in ("a", "kept.a"):
                for number, event_tags in enumerate(tags):
                    more = {} if event_tags is None else {"tags": event_tags}
                    native.send(kinds.PUBLISH, name, number, **more)
            self.assertEqual([frame["push"]["pub"]["data"] for frame in client.receive()], expected * 2, tree)

        late = node.client()
        late.send({"id": 9, "subscribe": {"channel": "kept:a", "recover": True, "tf": leaf("eq", val="a")}})
        self.assertEqual({frame["push"]["pub"]["data"] for frame in late.receive() if "push" in frame}, {0})

        for tree, code in (
            (leaf("like"), BAD_REQUEST),
            (leaf("gt", val="x"), BAD_REQUEST),
            (leaf("gt", val="nan"), BAD_REQUEST),
            ({"op": "xor"}, BAD_REQUEST),
            ({"op": "and"}, BAD_REQUEST),
            ({"op": "not", "nodes": both}, BAD_REQUEST),
            ({"op": "or", "nodes": both * 2}, LIMIT_EXCEEDED),
            (leaf("in", vals=["x" * 3000, "y" * 3000]), LIMIT_EXCEEDED),
        ):
            self.assertEqual(late.ask(subscribe={"channel": "b", "tf": tree})["error"]["code"], code, tree)

    def test_unanswered_pings_end_connection(self) -> None:
        client = self.node.client()
        wait_s = client.welcome["ping"]
        for _ in range(3):
            self.node.core.pass_time(wait_s)
            self.assertIn({}, client.receive())
            client.send_raw(b"{}")

        self.node.core.pass_time(100)
        self.assertEqual(self.close_code(client), CLOSE_NO_PONG)

    def test_active_client_is_pinged_as_promised(self) -> None:
        """centrifuge-python takes only a ping as a sign of life, and its WebSocket library sends pings of its own."""
        for command in ({"send": {"data": 1}}, {"id": 9, "unsubscribe": {"channel": "a"}}):
            client = self.node.client()
            for _ in range(3):
                for _ in range(client.welcome["ping"]):
                    client.send_raw(json.dumps(command).encode())
                    self.node.core.pass_time(1)
                self.assertIn({}, client.receive())

    def test_send_is_listed_as_a_rejection(self) -> None:
        rejections = []
        self.node.door.listener_context.on_dropped = lambda label, *_: rejections.append(label)
        client = self.node.client()
        client.send({"send": {"data": 1}})
        self.assertEqual(rejections, ["unsupported"])
        self.assertEqual((client.receive(), client.closed), ([], 0))

    def test_close_code_controls_reconnect(self) -> None:
        """The SDK reconnects after codes up to 3499, except for 1009."""
        for reason, code in (
            (kinds.DRAIN, CLOSE_SHUTDOWN),
            (kinds.SLOW_CONSUMER, CLOSE_SLOW),
            (kinds.EXPIRED, CLOSE_EXPIRED),
            (kinds.KICKED, CLOSE_FORCED),
            (kinds.REVOKED, CLOSE_INVALID_TOKEN),
            (kinds.UNAVAILABLE, CLOSE_SERVER_ERROR),
            (kinds.RATE, CLOSE_TOO_MANY_REQUESTS),
        ):
            client = self.node.client()
            (connection,) = self.node.core.gate.connections
            connection.close(reason)
            self.assertEqual(self.close_code(client), code)
            client.transport.lose()

        late = CentrifugeClient(self.node)
        self.node.core.pass_time(60)
        self.assertEqual(self.close_code(late), CLOSE_STALE)

    def test_commands_publications_and_buffers_are_limited(self) -> None:
        node = CentrifugeNode(commands_max=3, history_max=2, held_bytes_max=200)
        client = node.client()
        for _ in range(3):
            client.ask(publish={"channel": "kept:a", "data": "x" * 100})
        history = client.ask(history={"channel": "kept:a", "limit": -1})["history"]
        self.assertEqual((len(history["publications"]), history["offset"]), (2, 3))

        late = CentrifugeClient(node)
        subs = {"kept:a": {"recover": True, "epoch": history["epoch"]}, "kept:b": {}}
        late.send({"id": 1, "connect": {"subs": subs}})
        connected, *pushes = late.receive()
        self.assertEqual(list(connected["connect"]["subs"]), ["kept:a"])
        self.assertEqual(
            [next(iter(set(frame["push"]) - {"channel"})) for frame in pushes], ["pub"] * 3 + ["subscribe"]
        )

        client.send_raw(b"{}\n{}\n{}\n{}")
        self.assertEqual(self.close_code(client), CLOSE_BAD_REQUEST)


class UnverifiedTokenTests(SynchronousTestCase):
    def test_guest_answer_does_not_verify_a_subscription_token(self):
        node = CentrifugeNode()
        guest = Identity("", "default", Permissions(Permit(), ""), "http")
        node.core.identify = lambda hello, peer: guest
        reply = node.client().ask(subscribe={"channel": "private", "token": token(channel="private")})
        self.assertEqual(reply["error"]["code"], PERMISSION_DENIED)
