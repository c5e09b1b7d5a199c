"""Tests for relay as a gate and as a node in a due cluster. The other side is scripted in raw bytes."""

from __future__ import annotations

from base64 import b64decode, b64encode
from functools import partial
from itertools import pairwise
from os import urandom
from types import SimpleNamespace

import msgspec
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.endpoints import HostnameEndpoint
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.compat.due import service
from relay.compat.due.gate import WAITING_MAX
from relay.compat.due.locator import Locator
from relay.compat.due.protocol import link
from relay.compat.due.protocol.encryption import encryptor_of
from relay.compat.due.protocol.instances import Instance, Route, RouteTable, parse_instance
from relay.compat.due.protocol.link import Request
from relay.config import Config, Limits
from relay.config.due import Due, DueCluster, DueLocator, DueRoute
from relay.node.checks.config import problems
from relay.test.support.fakes import WireTransport
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.registry import WithServers
from relay.test.support.samples.due_frames import ECC, frame
from relay.test.support.scenarios.due_links import HERE, HI, LinkedCase, member_of
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.registry_servers import ConsulServer, EtcdServer
from relay.test.support.strategies import runs
from relay.util.ports import free_port
from relay.wire import kinds

SEVEN = "0000000000000007"
THREE = "0000000000000003"
BODIES = (
    (Request(link.HANDSHAKE, 1, link.NODE, text="n1"), "02 6e31"),
    (Request(link.BIND, 2, target=3, uid=7), THREE + SEVEN),
    (Request(link.UNBIND, uid=7), SEVEN),
    (Request(link.GET_IP, 1, link.USER, 7), "02" + SEVEN),
    (Request(link.STAT, 1, link.CONNECTION), "01"),
    (Request(link.IS_ONLINE, 1, link.USER, 7), "02" + SEVEN),
    (Request(link.DISCONNECT, 1, link.CONNECTION, 3, force=1), f"01 {THREE} 01"),
    (Request(link.PUSH, 0, link.USER, 7, frame=HI, disconnect_after=True), "02" + SEVEN + HI.hex()),
    (Request(link.MULTICAST, 1, link.USER, targets=(7, 3), frame=HI), "02 0002" + SEVEN + THREE + HI.hex()),
    (Request(link.BROADCAST, 1, link.USER, frame=HI), "02" + HI.hex()),
    (Request(link.PUBLISH, 1, text="ab", frame=HI), "02 6162" + HI.hex()),
    (Request(link.SUBSCRIBE, 1, link.USER, targets=(7,), text="ab"), f"02 0001 {SEVEN} 6162"),
    (Request(link.UNSUBSCRIBE, 1, link.USER, text="ab"), "02 0000 6162"),
    (Request(link.TRIGGER, 0, link.CONNECTED, 3), "01" + THREE),
    (Request(link.TRIGGER, 0, link.DISCONNECTED, 3, 7), "03" + THREE + SEVEN),
    (Request(link.DELIVER, target=3, uid=7, frame=HI), THREE + SEVEN + HI.hex()),
    (Request(link.GET_STATE, 1), ""),
    (Request(link.SET_STATE, 1, 2), "02"),
)
REGISTERED = (
    b'{"id":"node-1","name":"node","kind":"node","alias":"game","state":"work","events":[1,2,3],'
    b'"routes":[{},{"i":2,"a":true}],"endpoint":"drpc://127.0.0.1:4001?is_secure=false","weight":1}'
)
"""The registry entry of a due v2.5.8 node."""


def on_route(route: int) -> bytes:
    """Return ``HI`` with another route."""
    return HI[:5] + route.to_bytes(2) + HI[7:]


class FrameTests(SynchronousTestCase):
    def test_each_route_matches_its_bytes(self) -> None:
        self.assertEqual({request.route for request, _ in BODIES}, set(link.LAYOUTS))
        for request, body in BODIES:
            rest = bytes((request.disconnect_after << 6, request.route)) + request.seq.to_bytes(8) + bytes.fromhex(body)
            frame = len(rest).to_bytes(4) + rest
            self.assertEqual((link.write(request), link.read(frame)), (frame, request))

    @given(st.lists(st.integers(0, 600)))
    @runs(100)
    def test_frames_are_independent_of_chunking(self, cuts: list[int]) -> None:
        frames = [link.write(request) for request, _ in BODIES]
        data = (bytes.fromhex("00000001 80") + bytes(4)).join(frames)
        reader = link.LinkFrameDecoder(100)
        pieces = [data[start:end] for start, end in pairwise(sorted({0, *cuts, len(data)}))]
        self.assertEqual([decoded for piece in pieces for decoded in reader.receive(piece)], frames)

    @given(st.integers(1, 17), st.binary(max_size=30))
    @runs(500)
    def test_garbage_is_refused_or_round_trips(self, route: int, body: bytes) -> None:
        try:
            request = link.read(link.HEAD.pack(10 + len(body), 0, route, 1) + body)
        except errors.RemoteProtocolError:
            return
        self.assertEqual(link.read(link.write(request)), request)

    def test_frame_size_is_checked_early(self) -> None:
        self.assertRaises(errors.FrameTooLarge, list, link.LinkFrameDecoder(100).receive(bytes.fromhex("00000061")))
        self.assertRaises(
            errors.RemoteProtocolError, list, link.LinkFrameDecoder(100).receive(bytes.fromhex("00000002 0001"))
        )


class ChoiceTests(SynchronousTestCase):
    def test_nodes_are_chosen_by_weight_and_state(self) -> None:
        """Busy nodes are chosen only if no node is working, and hanging nodes never."""

        def chosen(*states: str) -> str:
            nodes = RouteTable(
                Instance(f"{n}", "", state=s, routes=[Route(1)], weight=n) for n, s in enumerate(states, 1)
            )
            return "".join(nodes.select_node(1, 0, None).id for _ in range(6))

        self.assertEqual((chosen("work", "work", "busy"), chosen("hang", "busy")), ("212212", "222222"))
        self.assertRaises(errors.NoProvider, chosen, "hang")

    def test_route_kinds_restrict_access(self) -> None:
        """Internal routes reject all clients, authorized ones need a user, and stateful ones use the user's node."""
        routes = [Route(1, internal=True), Route(2, authorized=True), Route(3, stateful=True)]
        nodes = RouteTable(Instance(name, "", alias="game", state="work", routes=routes) for name in "ab")
        for route, uid in ((1, 7), (2, 0), (3, 0)):
            self.assertRaises(errors.Denied, nodes.select_node, route, uid, {"game": "b"})
        self.assertEqual(nodes.select_node(3, 7, {"game": "b"}).id, "b")
        for bound in (None, {}, {"game": "c"}):
            self.assertRaises(errors.NoProvider, nodes.select_node, 3, 7, bound)

    def test_unusable_registry_entries_are_skipped(self) -> None:
        instance = parse_instance(REGISTERED)
        assert instance is not None
        self.assertEqual(
            (instance.address, instance.routes), (("127.0.0.1", 4001), [Route(0), Route(2, authorized=True)])
        )
        for broken in (b"[", REGISTERED.replace(b":4001", b""), REGISTERED.replace(b"4001", b"x")):
            self.assertIsNone(parse_instance(broken))


class GateTests(LinkedCase):
    """relay is the gate in front of due nodes."""

    role = "gate"

    def test_node_receives_client_events_and_frames(self) -> None:
        client = self.door.connect()
        self.assertEqual(self.exchange(client, HI), b"")
        self.assertEqual(self.send_request(link.BIND, target=1, uid=7), "0000")
        client.feed(on_route(2))
        self.incoming_link.feed(link.write(Request(link.PUSH, 0, link.CONNECTION, 1, frame=HI)))
        self.assertEqual((self.exchange(client), self.incoming_link.take()), (HI, b""))
        client.lose()
        self.assertEqual(
            self.receive_requests(),
            [
                Request(link.TRIGGER, 0, link.CONNECTED, 1),
                Request(link.DELIVER, target=1, frame=HI),
                Request(link.TRIGGER, 0, link.BOUND, 1, 7),
                Request(link.DELIVER, target=1, uid=7, frame=on_route(2)),
                Request(link.TRIGGER, 0, link.DISCONNECTED, 1, 7),
            ],
        )

    def test_encrypted_frames_pass_in_both_directions(self) -> None:
        """With an encryptor, nodes still receive ciphertext, and their frames are not encrypted a second time."""
        self.options = lambda: {"due": Due(encryptor=ECC)}
        self.join()
        encryptor = encryptor_of(ECC)
        client = self.door.connect()
        client.feed(frame(encryptor.encrypt_for_node(b"hi", urandom)))
        delivered = self.receive_requests()[-1].frame
        self.assertEqual((delivered, encryptor.decrypt(delivered[9:])), (frame(delivered[9:]), b"hi"))
        self.incoming_link.feed(link.write(Request(link.PUSH, 0, link.CONNECTION, 1, frame=HI)))
        self.assertEqual(self.exchange(client), HI)

    def with_locator(self) -> tuple[WireTransport, dict[int, dict[str, str]], list[Deferred[bool]]]:
        """Return a client of user 7, the locator's cache, and the list of its lookups for the test to finish."""
        lookups: list[Deferred[bool]] = []
        locator = SimpleNamespace(
            nodes={},
            start=lambda: None,
            bind=lambda uid: succeed(True),
            unbind=lambda uid: None,
            refresh=lambda uid: lookups.append(Deferred()) or lookups[-1],
        )
        self.patch(service, "Locator", lambda *_: locator)
        self.join(locator=DueLocator())
        client = self.door.connect()
        self.assertEqual(self.send_request(link.BIND, target=1, uid=7), "0000")
        self.receive_requests()
        return client, locator.nodes, lookups

    def test_stateful_frame_waits_for_a_binding_that_is_not_cached(self) -> None:
        """The locator is asked before the frame is dropped, and later frames stay in order."""
        client, nodes, lookups = self.with_locator()
        client.feed(on_route(2) + HI)
        self.assertEqual(self.receive_requests(), [])
        nodes[7] = {"node": "other"}
        lookups.pop().callback(True)
        self.assertEqual([request.frame for request in self.receive_requests()], [on_route(2), HI])
        self.assertEqual((self.exchange(client), lookups), (b"", []))

    def test_stateful_frame_of_unbound_user_is_dropped_after_one_lookup(self) -> None:
        """The number of frames that wait with it is limited."""
        client, _, lookups = self.with_locator()
        client.feed(on_route(2) + HI * WAITING_MAX)
        lookups.pop().callback(True)
        self.assertEqual(
            ([request.frame for request in self.receive_requests()], lookups), ([HI] * (WAITING_MAX - 1), [])
        )

    def test_other_routes_stay_with_relay(self) -> None:
        self.provide("due.3")
        client = self.door.connect()
        client.feed(on_route(2) + on_route(3))
        self.assert_logged("route 2 is for clients that are bound")
        self.reply(b"hi")
        self.core.node.bind(self.core.hub.sessions[self.session()], "7")
        client.feed(HI)
        self.assertEqual(self.receive_requests()[-1].uid, 7)
        self.native.send(kinds.PUSH, "due.1", b"hi", user="7", metadata={"due.seq": "5"})
        self.assertEqual(self.exchange(client), on_route(3) + HI)
        refusal = self.native.reply_to(self.native.send(kinds.PULL, "due.1"))
        self.assertEqual(refusal.get(kinds.ERROR_CODE), errors.Unsupported.code)

    def test_gate_answers_queries_about_clients(self) -> None:
        self.door.connect()
        self.assertEqual(
            (self.send_request(link.STAT, link.USER), self.send_request(link.IS_ONLINE, link.USER, 7)),
            ("0000", "000000"),
        )
        self.send_request(link.BIND, target=1, uid=7)
        self.assertEqual(self.send_request(link.STAT, link.USER), "0000" + "01".zfill(16))
        self.assertEqual(self.send_request(link.IS_ONLINE, link.USER, 7), "000001")
        self.assertEqual(self.send_request(link.GET_IP, link.USER, 7), "0000c0000207")
        self.assertEqual([self.send_request(link.UNBIND, uid=7) for _ in range(2)], ["0000", "0001"])
        self.assertEqual(self.send_request(link.BIND, target=2, uid=7), "0001")
        self.assertEqual([self.send_request(link.SET_STATE, state) for state in (2, 4)], ["0000", "0002"])
        self.assertEqual(self.send_request(link.GET_STATE), "000002")
        for route, wrong in ((link.BIND, {"target": 1}), (link.STAT, {"kind": 3}), (link.DELIVER, {})):
            self.assertEqual(self.send_request(route, **wrong), "0002")
        self.assertEqual(self.send_request(link.PUSH, link.CONNECTION, 1, frame=HI[:-1]), "0002")

    def test_multicast_reports_recipients(self) -> None:
        clients = [self.door.connect() for _ in range(3)]
        self.send_request(link.BIND, target=3, uid=7)
        self.send_request(link.SUBSCRIBE, link.CONNECTION, targets=(1, 2, 9), text="hall/1")
        self.send_request(link.UNSUBSCRIBE, link.CONNECTION, targets=(1,), text="hall/1")
        for route, whom, reached in (
            (link.MULTICAST, {"kind": link.CONNECTION, "targets": (1, 3, 9)}, [1, 0, 1]),
            (link.BROADCAST, {"kind": link.CONNECTION}, [1, 1, 1]),
            (link.BROADCAST, {"kind": link.USER}, [0, 0, 1]),
            (link.PUBLISH, {"text": "hall/1"}, [0, 1, 0]),
        ):
            self.assertEqual(int(self.send_request(route, frame=HI, **whom), 16), sum(reached))
            self.assertEqual([self.exchange(client) for client in clients], [HI * count for count in reached])
        self.assertEqual(self.send_request(link.PUBLISH, text="empty", frame=HI), "0000")

    def test_gate_closes_client_sessions(self) -> None:
        """A session closes on request, after a final push, or when its user connects again."""
        clients = [self.door.connect() for _ in range(4)]
        self.send_request(link.DISCONNECT, link.CONNECTION, 1)
        self.send_request(link.PUSH, link.CONNECTION, 2, frame=HI, disconnect_after=True)
        self.send_request(link.BIND, target=3, uid=7)
        self.send_request(link.BIND, target=4, uid=7)
        outcomes = [(self.exchange(client), bool(client.ended)) for client in clients]
        self.assertEqual(outcomes, [(b"", True), (HI, True), (b"", True), (b"", False)])
        self.assertIn(Request(link.TRIGGER, 0, link.DISCONNECTED, 3), self.receive_requests())
        self.assertEqual(self.send_request(link.IS_ONLINE, link.USER, 7), "000001")

    def test_unreachable_node_is_logged_and_redialled(self) -> None:
        self.reachable = False
        client = self.door.connect()
        self.reachable = True
        client.feed(HI)
        self.assert_logged("other cannot be reached")
        self.pass_time(1.1)
        for _ in range(2):
            client.feed(HI)
            self.assertEqual([request.frame for request in self.receive_requests()], [HI])
            self.outgoing_links[-1].lose()

    def test_node_without_handshake_is_dropped(self) -> None:
        self.door.connect()
        self.pass_time(3.1)
        self.assertEqual(self.outgoing_links[0].ended, "aborted")
        self.assert_logged("for other are lost")

    def test_buffers_for_slow_node_are_bounded(self) -> None:
        self.join(waiting_bytes_max=100)
        client = self.door.connect()
        client.feed(HI * 5)
        self.assertEqual(len(self.receive_requests()), 2)
        self.outgoing_links[0].producer.pauseProducing()
        client.feed(HI * 5)
        self.assertEqual((len(self.receive_requests()), client.ended), (2, ""))
        self.assert_logged("due_cluster.waiting_bytes_max")
        self.incoming_link.producer.pauseProducing()
        self.incoming_link.feed(link.write(Request(link.STAT, 1, link.USER)) * 7)
        self.assertEqual(self.incoming_link.ended, "aborted")

    def test_silent_links_are_closed(self) -> None:
        self.join(heartbeat_s=2)
        self.door.connect()
        self.receive_requests()
        silent = self.open_link()
        unknown = self.attach(self.links)
        for _ in range(3):
            self.incoming_link.feed(link.HEARTBEAT)
            self.pass_time(2.05)
        self.assertEqual(self.outgoing_links[0].take(), bytes.fromhex("00000001 80") * 3)
        self.assertEqual(
            [transport.ended for transport in (self.incoming_link, silent, unknown)], ["", "aborted", "aborted"]
        )

    def test_links_need_allowed_network_and_handshake(self) -> None:
        self.join(allow=("127.0.0.0/8",), links_max=2)
        self.assertIsNone(self.links.buildProtocol(IPv4Address("TCP", "192.0.2.7", 1)))
        long_id = link.write(Request(link.HANDSHAKE, 1, link.NODE, text="n" * 256))
        for wrong in (link.write(Request(link.STAT, 1, link.USER)), b"GET / HTTP/1.1\r\n", long_id):
            other = self.attach(self.links)
            self.assertIsNone(self.links.buildProtocol(HERE))
            other.feed(wrong)
            self.assertEqual((other.ended, other.take()), ("aborted", b""))
            other.settle()


class NodeTests(LinkedCase):
    """relay is a node behind due gates."""

    role = "node"

    def deliver(self, cid: int, uid: int = 0, frame: bytes = HI) -> str:
        return self.send_request(link.DELIVER, target=cid, uid=uid, frame=frame)

    def test_remote_clients_can_call(self) -> None:
        self.join(heartbeat_s=100, clients=Due(routes=(DueRoute(route=1, name="shop.buy"),), heartbeat_s=1))
        self.provide("shop.buy")
        self.send_request(link.TRIGGER, link.CONNECTED, 3)
        session = self.core.hub.sessions[self.session()]
        self.pass_time(4)
        for _ in range(2):
            self.deliver(3)
            self.assertEqual(self.reply(b"hi").body, b"hi")
        self.assertEqual(self.receive_requests(), [Request(link.PUSH, 0, link.CONNECTION, 3, frame=HI)] * 2)
        self.assertEqual((session.peer and session.peer.local, session.ended), (False, False))
        self.send_request(link.TRIGGER, link.DISCONNECTED, 3)
        self.assertEqual((session.ended, self.receive_requests()), (True, []))

    def test_user_binding_is_shared_with_gate(self) -> None:
        """A frame that was already in flight does not undo a new binding."""
        self.deliver(3, 7)
        session = self.core.hub.sessions[self.session()]
        self.assertEqual((session.user, self.receive_requests()), ("7", []))
        self.core.node.bind(session, "8")
        self.deliver(3, 7)
        self.assertEqual((session.user, self.receive_requests()), ("8", [Request(link.BIND, target=3, uid=8)]))
        self.deliver(3, 8)
        self.core.node.bind(session, "")
        self.assertEqual(self.receive_requests(), [Request(link.UNBIND, uid=8)])
        self.deliver(3, 9)
        self.deliver(3)
        self.assertEqual((session.user, self.receive_requests()), ("", []))

    def test_node_closes_client_sessions(self) -> None:
        """The gate is told to disconnect the client, unless this node is draining."""
        for cid, reason, expected in ((3, kinds.KICKED, [link.DISCONNECT]), (4, kinds.DRAIN, [])):
            self.deliver(cid)
            self.core.hub.sessions[self.session()].close(reason)
            self.pass_time(0.1)
            self.deliver(cid)
            self.assertEqual([request.route for request in self.receive_requests()], expected)
            self.assertEqual(len(self.core.hub.sessions), 2 - len(expected))
        second = self.open_link()
        self.incoming_link.lose()
        self.assertEqual(len(self.core.hub.sessions), 2)
        second.lose()
        self.assertEqual((len(self.core.hub.sessions), self.core.gate.addresses.total), (1, 1))

    def test_bad_frames_and_excess_clients_are_refused(self) -> None:
        self.join(Limits(connections_max=2))
        self.provide("due.1")
        self.assertEqual([self.deliver(3, frame=HI[:-1]), self.deliver(3), self.deliver(4)], ["0002", "0000", "0002"])
        self.assertEqual(self.reply().body, b"hi")
        self.assert_logged("limits.connections_max")

    def test_unsafe_or_unused_settings_are_rejected(self) -> None:
        section = DueCluster(role="node", address="10.0.0.5:4000", locator=DueLocator(address="redis"))
        messages = "\n".join(problems(Config(due_cluster=section, workers=2)))
        for words in (".allow: any", ".peers: list", ".locator: has", ".locator.address", ".role: the", ": a gate or"):
            self.assertIn(f"due_cluster{words}", messages)


class ServerTests(WithServers):
    def test_locator_finds_gate_of_user(self) -> None:
        redis = RedisProcess()
        self.addCleanup(redis.close)
        redis.start().ask("HSET", "due:locate:locate:user:7:node", "game", "a")
        section = DueLocator(address=f"127.0.0.1:{redis.port}", timeout_s=600)
        locator = Locator(section, "relay", partial(HostnameEndpoint, self.reactor), self.reactor, lambda *_: None)
        event = '{"uid":7,"type":%d,"insID":"b","insKind":"node","insName":"game"}'

        async def run() -> None:
            self.assertFalse(await locator.bind(7))
            locator.start()
            await self.until(lambda: locator.nodes[7] and b":1" in (redis.ask("PUBSUB", "NUMSUB", channel) or b""))
            self.assertTrue(await locator.bind(7) and await locator.bind(8))
            self.assertEqual(locator.nodes, {7: {"game": "a"}, 8: {}})
            self.assertIn(b"relay", redis.ask("GET", "due:locate:locate:user:7:gate"))
            redis.ask("HSET", "due:locate:locate:user:7:node", "game", "b")
            redis.ask("PUBLISH", channel, event % 2)
            await self.until(lambda: locator.nodes[7] == {"game": "b"})
            redis.ask("PUBLISH", channel, event % 4)
            await self.until(lambda: not locator.nodes[7])
            redis.ask("SET", "due:locate:locate:user:8:gate", "another")
            locator.unbind(7)
            locator.unbind(8)
            await locator.bind(9)
            gates = redis.ask("MGET", "due:locate:locate:user:7:gate", "due:locate:locate:user:8:gate") or b""
            self.assertEqual(gates.split(), [b"*2", b"$-1", b"$7", b"another"])
            await locator.stop()

        channel = "due:locate:locate:cluster:node:event"
        self.drive(run)

    def test_gate_uses_and_joins_registry(self) -> None:
        etcd = EtcdServer()
        self.addCleanup(etcd.close)
        etcd.start()
        etcd.put("/services/node/node-1", REGISTERED)
        address = f"127.0.0.1:{free_port()}"
        config = msgspec.convert(
            {
                "listeners": [{"address": "tcp:0", "protocols": ["due"]}],
                "registry": {"kind": "etcd", "servers": [etcd.address], "look_s": 0.05, "timeout_s": 60, "ttl_s": 600},
                "due_cluster": {"role": "gate", "address": address},
            },
            Config,
        )
        core = Core()
        member = member_of(core, config, self.reactor)

        def registered() -> list[tuple[str, str]]:
            response = etcd.ask("POST", "/v3/kv/range", {"key": b64encode(b"/services/gate/relay").decode()})
            gates = [parse_instance(b64decode(pair["value"])) for pair in response.get("kvs", ())]
            return [(gate.endpoint, gate.state) for gate in gates if gate]

        async def run() -> None:
            member.startService()
            endpoint = f"drpc://{address}?is_secure=false"
            await self.until(lambda: registered() == [(endpoint, "work")])
            # Registering and looking for nodes are separate requests, and either can finish first.
            await self.until(lambda: "due.2" in core.hub.local_providers)
            self.assertEqual([name for name in core.hub.local_providers if name.startswith("due.")], ["due.0", "due.2"])
            member.drain()
            etcd.put("/services/node/node-1", b"")
            await self.until(lambda: registered() == [(endpoint, "hang")] and "due.2" not in core.hub.local_providers)
            await member.stopService()
            self.assertEqual(registered(), [])

        self.drive(run)

    def test_gate_uses_and_joins_consul(self) -> None:
        consul = ConsulServer()
        self.addCleanup(consul.close)
        consul.start()
        meta = {"id": "n1", "state": "work", "endpoint": "drpc://127.0.0.1:4001?is_secure=false", "routes-0": "1-0,3-2"}
        consul.ask("PUT", "/v1/agent/service/register", {"Name": "node", "Port": 4001, "Meta": meta})
        address = f"127.0.0.1:{free_port()}"
        config = msgspec.convert(
            {
                "listeners": [{"address": "tcp:0", "protocols": ["due"]}],
                "registry": {
                    "kind": "consul",
                    "servers": [consul.address],
                    "look_s": 0.05,
                    "timeout_s": 60,
                    "ttl_s": 600,
                },
                "due_cluster": {"role": "gate", "address": address},
            },
            Config,
        )
        core = Core()
        member = member_of(core, config, self.reactor)

        def registered() -> list[tuple[str, ...]]:
            gates = [entry["Service"]["Meta"] for entry in consul.ask("GET", "/v1/health/service/gate?passing=true")]
            return [(gate["id"], gate["kind"], gate["endpoint"], gate["state"]) for gate in gates]

        async def run() -> None:
            member.startService()
            own = ("relay", "gate", f"drpc://{address}?is_secure=false")
            await self.until(lambda: registered() == [(*own, "work")] and "due.3" in core.hub.local_providers)
            member.drain()
            await self.until(lambda: registered() == [(*own, "hang")])
            await member.stopService()
            await self.until(lambda: not registered())

        self.drive(run)
