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
from relay.errors import Expired, RemoteProtocolError, Unauthenticated, Unavailable
from relay.test.campaigns.garbage_inputs import mutated
from relay.test.support.fixtures.centrifuge import CentrifugeClient, CentrifugeNode, Json
from relay.test.support.samples.centrifuge_commands import SEEDS, lines
from relay.test.support.strategies import runs
from relay.wire import kinds
from relay.wire.message import Message


def token(**claims: object) -> str:
    """One that is not signed."""
    return f"e30.{base64.urlsafe_b64encode(json.dumps(claims).encode()).decode().rstrip('=')}.x"


class Parsing(SynchronousTestCase):
    """Frames of text."""

    @given(st.lists(st.sampled_from(SEEDS), max_size=8), st.integers(0, 8))
    @runs(100)
    def test_commands_are_independent_of_framing(self, said: list[object], at: int) -> None:
        """One frame or two, the commands are the same."""
        parts = [lines(*said[:at]), lines(*said[at:])]
        found = [each for part in parts for each in commands.read(part, 10)]
        whole = list(commands.read(lines(*said), 10))
        self.assertEqual(msgspec.json.encode(found), msgspec.json.encode(whole))
        self.assertEqual(len(found), len(said))

    @given(st.one_of(st.binary(max_size=60), st.integers(0, 2**32)))
    @runs(300)
    def test_garbage_parses_or_raises_protocol_error(self, data: bytes | int) -> None:
        """Commands, or one kind of error; an int is the seed of a mutation."""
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
        """No two channels have the same name, and each comes back."""
        self.assertEqual(channel_of(name_of(channel)), channel)


class Sessions(SynchronousTestCase):
    """Clients of one node."""

    def setUp(self) -> None:
        self.node = CentrifugeNode()

    def closed(self, client: CentrifugeClient) -> int:
        """The code with which a connection has ended."""
        client.heard()
        return client.closed

    def test_commands_may_share_frame_with_connect(self) -> None:
        """connect and what follows it may come together; one's own publication is there before its reply."""
        client = CentrifugeClient(self.node)
        client.say(
            {"id": 1, "connect": {}},
            {"id": 2, "subscribe": {"channel": "a:b.c"}},
            {"id": 3, "publish": {"channel": "a:b.c", "data": {"x": 1}}},
            {"id": 4, "unsubscribe": {"channel": "no"}},
        )
        connected, subscribed, *others = client.heard()
        self.assertEqual((connected["id"], connected["connect"]["pong"]), (1, True))
        self.assertEqual(subscribed, {"id": 2, "subscribe": {}})
        info = {"user": "", "client": connected["connect"]["client"]}
        push = {"push": {"channel": "a:b.c", "pub": {"data": {"x": 1}, "info": info}}}
        self.assertEqual([each for each in others if each.get("id") != 4], [push, {"id": 3, "publish": {}}])
        self.assertIn({"id": 4, "unsubscribe": {}}, others)

    def test_recoverable_errors_keep_connection(self) -> None:
        """A mistake that the application can live with."""
        client = self.node.client()
        client.ask(subscribe={"channel": "a"})
        for request, code in (
            ({"subscribe": {"channel": "a"}}, 105),
            ({"subscribe": {"channel": ""}}, 107),
            ({"subscribe": {"channel": "b", "token": "x"}}, 103),
            ({"publish": {"channel": "a"}}, 107),
            ({"history": {"channel": "a"}}, 108),
            ({"rpc": {"method": "nobody"}}, 104),
            ({"history": {"channel": "kept:a", "since": {"offset": 1, "epoch": "other"}}}, 112),
        ):
            self.assertEqual(client.ask(**request)["error"]["code"], code, request)
        self.assertEqual(client.closed, 0)

    def test_bodies_of_each_codec_are_converted(self) -> None:
        """Bodies of each codec, in one line; one that is not what it says reaches nobody here."""
        client = self.node.client()
        client.ask(subscribe={"channel": "kept:a"})
        native = self.node.core.guest("ann")
        for codec, body in (
            (kinds.JSON, b'{"a":\n1}'),
            (kinds.JSON, b'{"a"'),
            (kinds.TEXT, b"a\nb"),
            (kinds.RAW, b"\xff"),
            (kinds.RAW, b""),
            (kinds.MSGPACK, b"\x92\x01\xc0"),
        ):
            native.connection.receive(Message(kinds.PUBLISH, "kept.a", body, codec))
        wanted = [{"a": 1}, "a\nb", "/w==", None, [1, None]]
        self.assertEqual([each["push"]["pub"]["data"] for each in client.heard()], wanted)
        found = client.ask(history={"channel": "kept:a", "limit": -1})["history"]
        self.assertEqual([each["data"] for each in found["publications"]], wanted)

    def test_protocol_violation_closes_only_offender(self) -> None:
        """Who breaks the protocol does not come back; others go on."""
        witness = self.node.client()
        for said, code in (
            (b"no", 3501),
            (b'{"id":2,"dance":{}}', 3501),
            (b'{"id":2,"connect":{}}', 3501),
            (b'{"publish":{}}', 3501),
            (b" " * 2_000_000, 1009),
        ):
            client = self.node.client()
            client.raw(said)
            self.assertEqual(self.closed(client), code, said[:30])
        early = CentrifugeClient(self.node)
        early.say({"id": 1, "publish": {"channel": "a", "data": 1}})
        self.assertEqual(self.closed(early), 3501)
        self.assertEqual(witness.ask(publish={"channel": "a", "data": 1})["publish"], {})

    def test_refresh_needs_token_for_same_channels(self) -> None:
        """One for the same channels is taken; for others the client has to connect anew. An info may be in base64."""
        token = "e30.eyJjaGFubmVscyI6WyJhIl0sImI2NGluZm8iOiJleUp1SWpveGZRPT0ifQ.x"  # a; {"n": 1}
        client = self.node.client(token=token)
        (member,) = client.ask(presence={"channel": "a"})["presence"]["presence"].values()
        self.assertEqual(member["conn_info"], {"n": 1})
        self.assertIn("refresh", client.ask(refresh={"token": token}))
        client.say({"id": 9, "refresh": {"token": "e30.eyJjaGFubmVscyI6WyJiIl19.x"}})
        self.assertEqual(self.closed(client), 3010)
        self.assertEqual(self.node.core.gate.metrics.closes["slow_consumer"], 0)

    def test_failed_refresh_records_its_cause(self) -> None:
        """The close is recorded with its cause, and a temporary failure lets the SDK reconnect."""
        closes = []
        self.node.core.gate.on_closed = lambda peer, session, reason, text: closes.append((reason, text))
        for error, reason, code in (
            (Expired("too old"), kinds.EXPIRED, 3005),
            (Unauthenticated("bad signature"), kinds.UNAUTHORIZED, 3500),
            (Unavailable("no key set"), kinds.UNAVAILABLE, 3004),
        ):
            client = self.node.client()
            with mock.patch.object(self.node.core.gate, "identify", side_effect=error):
                client.say({"id": 9, "refresh": {"token": token()}})
            self.assertEqual(self.closed(client), code)
            self.assertEqual(closes.pop(), (reason, f"the token could not be refreshed: {error}"))

    def test_connection_and_channel_info_are_shared(self) -> None:
        """What others see of the connection, and of one subscription; the server has a word for the client, too."""
        own = {"a": {"info": 1, "data": [2]}, "b": {"b64info": "Mw==", "b64data": "NA=="}, "c": {}, "d": None}
        client = self.node.client(token=token(info={"n": 1}, subs=own))
        self.assertEqual([client.welcome["subs"][name].get("data") for name in own], [[2], 4, None, None])
        found = {}
        for name in own:
            (found[name],) = client.ask(presence={"channel": name})["presence"]["presence"].values()
        self.assertEqual([found[name].get("chan_info") for name in own], [1, 3, None, None])
        self.assertEqual({json.dumps(each["conn_info"]) for each in found.values()}, {'{"n": 1}'})
        bare = self.node.client(token=token(subs={"e": {"info": "x"}}))
        (member,) = bare.ask(presence={"channel": "e"})["presence"]["presence"].values()
        self.assertEqual((member["chan_info"], "conn_info" in member), ("x", False))

    def test_tag_filters_apply_live_and_recovered(self) -> None:
        """A client gets what has the tags that it wants, live and recovered."""
        node = CentrifugeNode(filter_nodes_max=4)
        native = node.core.guest("ann")
        tags = ({"t": "a", "p": "9"}, {"t": "b", "p": "10.0"}, {"t": "ab", "p": "x"}, {"t": ""}, None)

        def leaf(cmp: str, key: str = "t", **more: object) -> Json:
            return {"key": key, "cmp": cmp, **more}

        both = [leaf("eq", val="a"), leaf("gt", "p", val="9.5")]
        for tree, wanted in (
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
                for number, each in enumerate(tags):
                    more = {} if each is None else {"tags": each}
                    native.send(kinds.PUBLISH, name, number, **more)
            self.assertEqual([each["push"]["pub"]["data"] for each in client.heard()], wanted * 2, tree)
        late = node.client()
        late.say({"id": 9, "subscribe": {"channel": "kept:a", "recover": True, "tf": leaf("eq", val="a")}})
        self.assertEqual({each["push"]["pub"]["data"] for each in late.heard() if "push" in each}, {0})
        for tree, code in (
            (leaf("like"), 107),
            (leaf("gt", val="x"), 107),
            (leaf("gt", val="nan"), 107),
            ({"op": "xor"}, 107),
            ({"op": "and"}, 107),
            ({"op": "not", "nodes": both}, 107),
            ({"op": "or", "nodes": both * 2}, 106),
            (leaf("in", vals=["x" * 3000, "y" * 3000]), 106),
        ):
            self.assertEqual(late.ask(subscribe={"channel": "b", "tf": tree})["error"]["code"], code, tree)

    def test_unanswered_pings_end_connection(self) -> None:
        """The server's pings come in the time that it told; who answers none is lost, and may come back."""
        client = self.node.client()
        wait_s = client.welcome["ping"]
        for _ in range(3):
            self.node.core.pass_time(wait_s)
            self.assertIn({}, client.heard())
            client.raw(b"{}")
        self.node.core.pass_time(100)
        self.assertEqual(self.closed(client), 3012)

    def test_close_code_controls_reconnect(self) -> None:
        """The code tells the SDK whether to come back: up to 3499 it does, but not after 1009."""
        for reason, code in (
            (kinds.DRAIN, 3001),
            (kinds.SLOW_CONSUMER, 3008),
            (kinds.EXPIRED, 3005),
            (kinds.KICKED, 3503),
            (kinds.REVOKED, 3500),
            (kinds.UNAVAILABLE, 3004),
            (kinds.RATE, 3013),
        ):
            client = self.node.client()
            (connection,) = self.node.core.gate.connections
            connection.close(reason)
            self.assertEqual(self.closed(client), code)
            client.transport.lose()
        late = CentrifugeClient(self.node)
        self.node.core.pass_time(60)
        self.assertEqual(self.closed(late), 3502)

    def test_commands_publications_and_buffers_are_limited(self) -> None:
        """Commands of a frame, publications of an answer, bytes that wait for the reply to connect."""
        node = CentrifugeNode(commands_max=3, history_max=2, held_bytes_max=200)
        client = node.client()
        for _ in range(3):
            client.ask(publish={"channel": "kept:a", "data": "x" * 100})
        found = client.ask(history={"channel": "kept:a", "limit": -1})["history"]
        self.assertEqual((len(found["publications"]), found["offset"]), (2, 3))
        late = CentrifugeClient(node)
        subs = {"kept:a": {"recover": True, "epoch": found["epoch"]}, "kept:b": {}}
        late.say({"id": 1, "connect": {"subs": subs}})
        connected, *pushes = late.heard()
        self.assertEqual(list(connected["connect"]["subs"]), ["kept:a"])
        self.assertEqual([next(iter(set(each["push"]) - {"channel"})) for each in pushes], ["pub"] * 3 + ["subscribe"])
        client.raw(b"{}\n{}\n{}\n{}")
        self.assertEqual(self.closed(client), 3501)
