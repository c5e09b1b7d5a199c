"""Tests for the Majula signaling server: node registration, address exchange and listing."""

from __future__ import annotations

import json
from typing import Any
from unittest.mock import ANY

from hypothesis import given
from hypothesis import strategies as st

from relay.compat.majula.protocol.address_echo import build_address_response
from relay.compat.majula.protocol.signaling import NAME
from relay.config import Config, Listener
from relay.config.auth import Anonymous, Auth, Permit
from relay.config.direct import Direct
from relay.config.majula import MajulaSignaling
from relay.core.hub import Hub
from relay.nat.signaling import SignalingService
from relay.node.checks.config import problems
from relay.protocols.stun.port import StunPort
from relay.test.support.fixtures.majula_signaling import REQUEST, RESPONSE, SignalingCase, frame, request, response
from relay.test.support.strategies import runs
from relay.wire import kinds

ADDRESS_REQUEST = b'{"node_id":"node1","port":4000}'


def pending_calls(hub: Hub) -> int:
    assert isinstance(hub.signaling, SignalingService)
    return len(hub.signaling)


class RequestTests(SignalingCase):
    def test_response_reaches_requesting_node(self) -> None:
        a = self.node("a")
        b = self.node("b")
        self.assertEqual(a.send(request("b")), [])
        data = {"from_node_id": "a", "to_node_id": "b", "invoke_id": "i1"}
        self.assertEqual(b.take(), [frame(REQUEST, "a", "b", data)])
        self.assertEqual(self.node("c").send(response("a", "forged")), [])
        self.assertEqual(b.send(response("a")), [])
        self.assertEqual(a.take(), [frame(RESPONSE, "b", "a", response("a")["data"])])
        self.assertEqual((b.send(response("a")), a.take(), pending_calls(self.core.hub)), ([], [], 0))

    def test_same_invoke_id_does_not_mix_responses(self) -> None:
        a = self.node("a")
        b = self.node("b")
        c = self.node("c")
        a.send(request("b"))
        c.send(request("b"))
        b.send(response("c", "for c"))
        b.send(response("a", "for a"))
        self.assertEqual([node.take()[0]["data"]["public_addr"] for node in (a, c)], ["for a", "for c"])

    def test_missing_response_is_reported(self) -> None:
        self.use(direct=Direct(ring_s=1, calls_per_session_max=1))
        a = self.node("a")
        b = self.node("b")
        reason = "target node not found"
        expected = {"error": reason, "error_msg": reason, "invoke_id": "i1", "from_node_id": "a", "to_node_id": "x"}
        self.assertEqual(a.send(request("x"))[0]["data"], expected | {"public_addr": "", "success": False})

        a.send(request("b"))
        self.assert_fails(a.send(request("b", "i2")), "direct.calls_per_session_max")
        self.pass_time(1.5)
        self.assert_fails(a.take(), "in time")

        a.send(request("b"))
        b.transport.lose()
        self.assert_fails(a.take(), "")
        self.assertEqual(pending_calls(self.core.hub), 0)

    def test_request_needs_direct_permission(self) -> None:
        self.use(auth=Auth(anonymous=Anonymous(permissions=Permit())))
        self.node("b")
        self.assert_fails(self.node("a").send(request("b")), "no permission `direct`")

    def test_relay_client_can_request_addresses(self) -> None:
        b = self.node("b")
        eve = self.core.connect("eve")
        seq = eve.send(kinds.PULL, "$direct.call", {"user": "b"})
        self.assertEqual((b.take(), eve.reply_to(seq).kind), ([], kinds.ERROR))

        eve.send(kinds.PULL, "$direct.call", {"user": "b", "ways": ["majula"], "info": {"invoke_id": "i1"}})
        self.assertEqual(b.take()[0]["from"], "eve")
        b.send(response("eve"))
        signal, end = eve.receive(kinds.PUSH)
        self.assertEqual((signal.name, end.name), ("$direct.signal", "$direct.end"))
        self.assertEqual(json.loads(signal.body.partition(b" ")[2]), response("eve")["data"])

    def test_accepted_call_without_address_expires(self) -> None:
        a = self.node("a")
        eve = self.core.connect("eve", device=NAME)
        a.send(request("eve"))
        eve.send(kinds.REPLY, seq=eve.receive(kinds.PULL)[0].seq)
        self.pass_time(self.core.config.timing.handshake_timeout_s + 1)
        self.assert_fails(a.take(), "timing.handshake_timeout_s")
        self.assertEqual(pending_calls(self.core.hub), 0)


class NodeTests(SignalingCase):
    def test_node_list_is_bounded_and_shows_offline_nodes(self) -> None:
        self.use({"majula_signaling": MajulaSignaling(nodes_max=2, offline_s=3)})
        self.assertEqual(self.ask("/api/nodes"), (200, {"nodes": None, "count": 0}))
        self.node("old").send({"type": "disconnect"})
        a = self.node("a")
        b = self.node("b")
        beat = frame("heartbeat_response", "server", "a", {"timestamp": 10**9})
        self.assertEqual(a.send({"type": "heartbeat"}), [beat])

        b.send({"type": "disconnect"})
        listed = [
            {"id": name, "name": name.upper(), "status": status, "last_seen": "2001-09-09T01:46:40Z"}
            for name, status in (("a", "online"), ("b", "offline"))
        ]
        self.assertEqual(self.ask("/api/nodes"), (200, {"nodes": listed, "count": 2}))
        health = {"status": "healthy", "total_nodes": 2, "online_nodes": 1, "timestamp": 10**9}
        self.assertEqual(self.ask("/api/health", far=True), (200, health))

        self.pass_time(4)
        self.assertEqual(self.ask("/api/nodes")[1]["nodes"], listed[:1])

    def test_remote_hosts_need_a_key(self) -> None:
        self.assertEqual(
            [self.json_response(self.upgrade("/ws", True))[0], self.ask("/api/nodes", far=True)[0]], [401, 401]
        )
        first = self.node("a")
        self.node("a", "/ws?api_key=operate", far=True)
        self.assertEqual((first.take(), first.closed), ([], (4000 + kinds.REPLACED, ANY)))
        self.assertEqual(self.ask("/api/nodes?api_key=read", far=True)[1]["count"], 1)

    def test_refused_register_closes_connection(self) -> None:
        for target, message, words in (
            ("/ws", {"type": "heartbeat"}, "register is expected first"),
            ("/ws", {"type": "register", "data": {"node_id": "x" * 129}}, "at most 128"),
            ("/ws", {"type": "register", "data": {"node_id": "majula:n1"}}, "linked nodes"),
            ("/ws", {"type": "register", "data": {"node_id": "root"}}, "needs a password"),
            ("/ws?api_key=publish", {"type": "register", "data": {"node_id": "a"}}, "role operate"),
        ):
            socket = self.socket(target)
            self.assertIn(words, socket.send(message)[0]["data"]["error"])
            self.assertIsNotNone(socket.closed)

    def test_garbage_closes_only_its_connection(self) -> None:
        values = st.none() | st.booleans() | st.integers() | st.sampled_from(["", "a", "b", "i1", "*", "\0", "x" * 300])
        data = st.dictionaries(st.sampled_from([*response("a")["data"], "node_id", "name"]), values) | values
        types = st.sampled_from(["register", "heartbeat", REQUEST, RESPONSE, "other"])
        b = self.node("other")

        @given(st.lists(st.fixed_dictionaries({"type": types, "data": data}) | st.binary(), max_size=4))
        @runs(60)
        def sent(frames: list[object]) -> None:
            a = self.node("a")
            for message in frames:
                a.send(message)
            a.transport.lose()
            self.assertEqual(self.flushLoggedErrors(), [])

        sent()
        self.assertEqual(len(b.send({"type": "heartbeat"})), 1)

    def test_listener_needs_http_and_path(self) -> None:
        for protocols, words in (((NAME,), "add http"), ((NAME, "http", "websocket"), "/ws is used by")):
            listener = Listener(address="tcp:8080:interface=127.0.0.1", protocols=protocols)
            self.assertIn(words, "".join(problems(Config(listeners=(listener,)))))


class AddressTests(SignalingCase):
    def udp_replies(self, question: bytes, host: str) -> list[Any]:
        port = StunPort(self.door.factory, self.door.clock)
        sent: list[Any] = []
        port.send = lambda datagrams, place: sent.extend(datagrams)  # type: ignore[method-assign]  # it has no socket
        port.receive([(question, (host, 5000))])
        return sent

    def test_reply_to_unverified_address_is_limited(self) -> None:
        """The source address may be spoofed, so the reply is at most three times as large as the request."""
        (short,) = self.udp_replies(ADDRESS_REQUEST, "192.0.2.7")
        self.assertLessEqual(len(short), 3 * len(ADDRESS_REQUEST))
        self.assertEqual(json.loads(short)["public_addr"], "192.0.2.7:5000")

        self.node("a", "/ws?api_key=operate", far=True)
        whole = {
            "node_id": "node1",
            "local_port": 4000,
            "public_ip": "192.0.2.7",
            "public_port": 5000,
            "public_addr": "192.0.2.7:5000",
            "success": True,
            "error_message": "",
        }
        self.assertEqual([*map(json.loads, self.udp_replies(ADDRESS_REQUEST, "::ffff:192.0.2.7"))], [whole])
        self.assertIn(b'"[2001:db8::1]:1"', build_address_response(ADDRESS_REQUEST, "2001:db8::1", 1, None) or b"")

    def test_garbage_and_responses_get_no_reply(self) -> None:
        """Replying to a response could make two servers loop forever."""
        (answer,) = self.udp_replies(ADDRESS_REQUEST, "127.0.0.1")
        for message in (b"{", b"{}", b'{"node_id":1}', b'{"node_id":"\xff"}', ADDRESS_REQUEST + b" " * 1024, answer):
            self.assertEqual(self.udp_replies(message, "127.0.0.1"), [], message)
