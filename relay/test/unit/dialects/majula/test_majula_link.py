"""Tests for relay as a Majula node: routes, topics, functions and P2P messages."""

from __future__ import annotations

import json

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from relay.client.options import ClientOptions
from relay.client.protocol.reconnect import Address
from relay.client.runtime import Task
from relay.client.transports.adapter import TransportAdapter
from relay.client.tx import TwistedRuntime
from relay.compat.majula.connections import PeerDialer
from relay.compat.majula.protocol import frames
from relay.compat.majula.protocol.remote_node import NOT_FOUND
from relay.compat.majula.protocol.routes import Edge, Routes
from relay.config.auth import Permit
from relay.test.support.fixtures.majula import MajulaCase, Mesh, ScriptedPeer, link_set
from relay.wire import kinds

MS = 1_000_000


class RoutingTests(MajulaCase):
    """relay is linked to the peers ``n1`` and ``n2``."""

    def setUp(self) -> None:
        super().setUp()
        self.n2 = ScriptedPeer(self.relay, "n2")

    def hops(self) -> dict[str, str]:
        return self.relay.network.routes.next_hops

    def test_cheapest_route_is_used(self) -> None:
        for peer, delay_s in ((self.n2, 0.01), (self.n1, 0.2)):
            self.relay.door.clock.advance(delay_s)
            peer.send(frames.COST_ACK, peer.take(frames.COST_REQUEST)[0].data)
        self.n2.send(frames.HEARTBEAT, link_set(("n2", "n1", 150 * MS, 1)))
        self.assertEqual(self.hops(), {"n2": "n2", "n1": "n2"})

        self.n2.send(frames.HEARTBEAT, link_set(("n2", "n1", 250 * MS, 2)))
        self.assertEqual(self.hops(), {"n2": "n2", "n1": "n1"})

    def test_unreachable_nodes_and_negative_cycles_are_harmless(self) -> None:
        ring = ("n1", "a", -5, 1), ("a", "b", -5, 1), ("b", "n1", -5, 1)
        self.n1.send(frames.HEARTBEAT, link_set(("x", "y", 1, 1), ("relay", "x", 1, 1), *ring))
        self.assertEqual(self.relay.nodes(), ["majula:a", "majula:b", "majula:n1", "majula:n2"])

    def test_stale_link_revives_only_with_higher_version(self) -> None:
        self.n1.send(frames.HEARTBEAT, link_set(("n1", "relay", 1, 1)))
        for second in range(25):
            self.n1.send(frames.HEARTBEAT, link_set(("n1", "a", 1, 7), ("a", "n1", 1, 7), ("n1", "b", 1, second)))
            self.relay.second()
            self.assertEqual("a" in self.hops(), second < 10)
        heartbeat = self.n1.data(frames.HEARTBEAT)[-1]
        self.assertEqual({key: list(links) for key, links in heartbeat.items()}, {"relay": ["n1"], "n1": ["b"]})

        self.n1.send(frames.HEARTBEAT, link_set(("n1", "a", 1, 8)))
        self.assertEqual(self.relay.nodes(), ["majula:a", "majula:n1"])

    def test_heartbeat_is_empty_until_neighbour_has_its_link(self) -> None:
        """The link exists once the neighbour lists it, or a second after its cost request was answered."""
        self.relay.second()
        self.n2.send(frames.COST_REQUEST, "1")
        self.relay.network.tick()
        self.assertEqual([peer.data(frames.HEARTBEAT) for peer in (self.n1, self.n2)], [[{}] * 3] * 2)

        self.n1.send(frames.HEARTBEAT, link_set(("n1", "relay", 1, 1)))
        self.relay.second()
        for peer in (self.n1, self.n2):
            self.assertEqual(list(peer.data(frames.HEARTBEAT)[0]["relay"]), ["n1", "n2"])

    def test_heartbeat_names_only_reachable_nodes(self) -> None:
        self.n1.send(frames.HEARTBEAT, link_set(("n1", "relay", 1, 1), ("x", "y", 1, 1)))
        self.n2.send(frames.HEARTBEAT, link_set(("n2", "relay", 1, 1), ("n2", "a", 1, 1), ("a", "n2", 1, 1)))
        self.relay.second()
        self.assertEqual(set(self.n1.data(frames.HEARTBEAT)[-1]), {"relay", "n1", "n2", "a"})

        self.n2.transport.lose()
        self.relay.second()
        heartbeat = self.n1.data(frames.HEARTBEAT)[-1]
        self.assertEqual({key: list(links) for key, links in heartbeat.items()}, {"relay": ["n1"], "n1": ["relay"]})

    def test_restarted_neighbour_may_reset_versions(self) -> None:
        """A neighbour may count from 0 again; a distant node's link is used while its other direction lives."""
        routes = Routes("me", 10, 100)
        routes.neighbour_costs = {"n": 1}
        for second in range(20):
            own = Edge(version=500 if second == 0 else second)
            routes.merge(
                "n", {"n": {"a": own}, "a": {"b": Edge(version=500)}, "b": {"a": Edge(version=second)}}, second
            )
        routes.recompute(20)
        self.assertEqual(list(routes.next_hops), ["n", "a", "b"])

    def test_message_is_forwarded_once_with_lower_ttl(self) -> None:
        sent = self.n1.send(frames.RAFT, "raft", to="n2", ttl=5, last_sender="forged")
        self.n1.write(sent)
        self.n1.send(frames.RAFT, "spent", to="n2", ttl=1)
        self.n1.send(frames.RAFT, "another's", to="n2", route="x")
        self.n1.send(frames.RAFT, "no route", to="x")
        self.n1.send(frames.RAFT, "back again", to="n2", source="relay")

        (received,) = self.n2.take(frames.RAFT)
        self.assertEqual(
            (
                received.data,
                received.source,
                received.version_seq,
                received.to,
                received.route,
                received.last_sender,
                received.ttl,
            ),
            ("raft", "n1", sent.version_seq, "n2", "n2", "relay", 4),
        )

    def test_bundle_is_split_by_next_hop(self) -> None:
        n3 = ScriptedPeer(self.relay, "n3")
        self.n2.send(frames.HEARTBEAT, link_set(("n2", "a", 1, 1)))
        self.eve.send(kinds.SUBSCRIBE, "t")
        self.n1.send(frames.PUBLISH, "t|1", bundle_to=["relay", "n2", "a", "n3", "x"], ttl=1)
        self.n1.send(frames.PUBLISH, "t|2", bundle_to=["a"], ttl=1)
        received = [
            (message.data, message.to, message.bundle_to)
            for node in (self.n2, n3)
            for message in node.take(frames.PUBLISH)
        ]
        self.assertEqual(received, [("t|1", "n2", ["n2", "a"]), ("t|2", "a", None), ("t|1", "n3", None)])
        self.assertEqual([message.body for message in self.eve.receive(kinds.EVENT)], [b"1"])

    def test_duplicate_links_deliver_once(self) -> None:
        """relay writes to the newest link, and falls back to the older one."""
        again = ScriptedPeer(self.relay, "n1")
        again.write(self.n1.send(frames.REQUEST, {"Fun": "whoami"}, entity="init"))
        self.assertEqual([len(peer.take(frames.RESPONSE)) for peer in (self.n1, again)], [0, 1])

        again.transport.lose()
        self.assertEqual(self.n1.result("init", "whoami"), {"id": "relay"})

    def test_unknown_node_is_answered_on_its_link(self) -> None:
        self.n1.send(frames.REQUEST, {"Fun": "whoami"}, entity="init", source="far")
        self.assertEqual([(message.to, message.route) for message in self.n1.take(frames.RESPONSE)], [("far", "n1")])
        for _ in range(11):
            self.n1.send(frames.HEARTBEAT, {})
            self.relay.second()
        self.assertNotIn("majula:far", self.relay.nodes())

    def test_links_and_nodes_are_limited(self) -> None:
        self.use(links_max=3, nodes_max=2)
        self.n1.send(frames.HEARTBEAT, link_set(*(("n1", node_id, 1, 1) for node_id in "abcd")))
        self.assertEqual((list(self.hops()), self.relay.nodes()), (["n1", *"abc"], ["majula:a", "majula:n1"]))
        self.assert_logged("majula.links_max")
        self.assert_logged("majula.nodes_max")

    def test_ring_delivers_once_and_reroutes(self) -> None:
        mesh = Mesh("ab", "bc", "cd", "de", "ea")
        a = mesh.relays["a"]
        c = mesh.relays["c"]
        for relay in mesh.relays.values():
            relay.eve.send(kinds.SUBSCRIBE, "t")
        c.eve.send(kinds.REGISTER, "calc.add")
        mesh.seconds(4)

        for hop in ("b", "e"):
            self.assertEqual(a.network.routes.next_hops["c"], hop)
            a.eve.send(kinds.PUBLISH, "t", hop)
            a.eve.send(kinds.PULL, "calc.add", {"by": hop})
            mesh.carry()
            received = [
                [frame.kind for frame in relay.eve.receive(kinds.EVENT, kinds.PULL)] for relay in mesh.relays.values()
            ]
            self.assertEqual(received, [[kinds.EVENT]] * 2 + [[kinds.EVENT, kinds.PULL]] + [[kinds.EVENT]] * 2)
            mesh.cut("bc" if hop == "b" else "cd")
            mesh.seconds(1 if hop == "b" else 13)
        self.assertEqual((a.nodes(), c.nodes()), (["majula:b", "majula:d", "majula:e"], []))


class UnreachableRuntime(TwistedRuntime):
    """A runtime whose connection attempts never finish. ``attempts`` holds their start times."""

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock, ClientOptions())
        self.attempts: list[float] = []

    def open(self, address: Address, line: TransportAdapter) -> Task:
        self.attempts.append(self.now())
        return Deferred().addErrback(lambda failure: None)


class DiallingTests(MajulaCase):
    def test_dialling_times_out_and_backs_off(self) -> None:
        clock = self.relay.door.clock
        runtime = UnreachableRuntime(clock)
        dialler = PeerDialer(self.relay.door.listener_context, runtime, "tcp://127.0.0.1:1", 0.5)
        dialler.dial()
        for seconds in (0.5, 0.1, 0.5, 0.2, 0.5, 0.4, 0.5, 0.5):
            clock.advance(seconds + 1e-9)
        dialler.stop()
        clock.pump([1] * 5)
        self.assertEqual([round(started_at, 1) for started_at in runtime.attempts], [0, 0.6, 1.3, 2.2, 3.2])
        self.assert_logged("no link to tcp://127.0.0.1:1, dialling again: no connection in time")


class TopicTests(MajulaCase):
    def announced(self) -> list[str]:
        """Advance one second, and return the topics that relay announces."""
        self.n1.take(frames.TOPICS)
        self.relay.second()
        return [topic for message in self.n1.data(frames.TOPICS) for topic in message["topics"]]

    def test_node_publications_reach_relay_clients(self) -> None:
        self.eve.send(kinds.SUBSCRIBE, "news.%2A")
        self.assertEqual((self.announced(), self.n1.take(frames.TOPIC_INIT)[0].data), (["news.*"], "news.*"))

        for payload in ('{"a":1}', "a|b"):
            self.n1.send(frames.PUBLISH, f"news.*|{payload}")
        self.assertEqual(
            [(message.body, message.codec, message.get(kinds.FROM_USER)) for message in self.eve.receive(kinds.EVENT)],
            [(b'{"a":1}', kinds.JSON, "majula:n1"), (b"a|b", kinds.TEXT, "majula:n1")],
        )

        self.eve.send(kinds.UNSUBSCRIBE, "news.%2A")
        self.assertEqual((self.announced(), self.n1.take(frames.TOPIC_EXIT)[0].data), ([], "news.*"))

    def test_relay_publications_reach_subscribed_nodes(self) -> None:
        for type_, data, expected in (
            (frames.TOPIC_INIT, "t", ["t|hi"]),
            (frames.TOPIC_EXIT, "t", []),
            (frames.TOPICS, {"topics": ["t"]}, ["t|hi"]),
            (frames.TOPICS, {"topics": None}, []),
        ):
            self.n1.send(type_, data)
            self.eve.send(kinds.PUBLISH, "t", b"hi", codec=kinds.TEXT)
            self.assertEqual([message.data for message in self.n1.take(frames.PUBLISH)], expected)

    def test_bodies_are_converted_to_json(self) -> None:
        self.n1.send(frames.TOPIC_INIT, "t")
        self.eve.send(kinds.PUBLISH, "t", b"\x91\x01", codec=kinds.MSGPACK)
        self.eve.send(kinds.PUBLISH, "t", b"\xff", codec=kinds.RAW)
        self.assertEqual([message.data for message in self.n1.take(frames.PUBLISH)], ["t|[1]"])
        self.assert_logged("must be UTF-8")

    def test_floods_are_forwarded_between_nodes(self) -> None:
        n2 = ScriptedPeer(self.relay, "n2")
        n2.send(frames.TOPIC_INIT, "t")
        self.assertEqual(
            [[frame.source for frame in peer.take(frames.TOPIC_INIT)] for peer in (self.n1, n2)], [["n2"], []]
        )
        self.assertEqual(self.announced(), [])

        self.eve.send(kinds.SUBSCRIBE, "*")
        self.assertEqual(self.announced(), ["t"])
        self.n1.send(frames.PUBLISH, "t|1")
        self.assertEqual((len(self.eve.receive(kinds.EVENT)), n2.take(frames.PUBLISH)), (1, []))

    def test_remote_node_has_the_configured_role(self) -> None:
        self.use(authrole="partner")
        self.assertEqual(self.relay.nodes(), ["majula:n1"])
        (session,) = self.relay.core.hub.realms["default"].users["majula:n1"]
        self.assertEqual(session.identity.known_as, "partner")

    def test_node_has_the_configured_realm_and_role(self) -> None:
        self.use(realm="acme", authrole="peer")
        (session,) = (session for session in self.relay.core.hub.sessions.values() if session.user == "majula:n1")
        self.assertEqual((session.realm.name, session.identity.known_as), ("acme", "peer"))

    def test_denied_topics_are_not_forwarded(self) -> None:
        self.use(permissions=Permit(publish=("open",), subscribe=("open",)), topics=("always",))
        for topic in ("open", "secret"):
            self.eve.send(kinds.SUBSCRIBE, topic)
        self.eve.send(kinds.REGISTER, "calc.add")
        self.assertEqual(self.announced(), ["always", "open"])
        self.assertEqual(self.n1.data(frames.SERVICES)[-1]["functions"], {})

        self.n1.send(frames.PUBLISH, "secret|1")
        self.assertEqual(self.eve.receive(kinds.EVENT), [])
        self.assert_logged("a message of 'n1' is refused")

        self.n1.send(frames.TOPIC_INIT, "secret")
        self.eve.send(kinds.PUBLISH, "secret", 2)
        self.assertEqual(self.n1.take(frames.PUBLISH), [])
        self.assertIn("no permission `call`", self.n1.result("calc", "add"))

    def test_topics_are_limited_in_both_directions(self) -> None:
        self.use(topics_max=2)
        self.n1.send(frames.TOPICS, {"topics": list("abc")})
        for topic in "abc":
            self.eve.send(kinds.SUBSCRIBE, topic)
            self.eve.send(kinds.PUBLISH, topic, 1)
        self.assertEqual(
            ([message.data for message in self.n1.take(frames.PUBLISH)], self.announced()), (["a|1", "b|1"], ["a", "b"])
        )
        self.assert_logged("of 'n1' beyond 2")
        self.assert_logged("relay's topics beyond 2")

    def test_node_gets_new_session_after_kick(self) -> None:
        (session,) = self.relay.core.hub.realms["default"].users["majula:n1"]
        session.close(kinds.KICKED, "")
        self.assertEqual(self.relay.nodes(), [])
        self.relay.second()
        self.assertEqual(self.n1.result("init", "whoami"), {"id": "relay"})


class FunctionTests(MajulaCase):
    def test_relay_procedures_are_announced_and_answered(self) -> None:
        self.eve.send(kinds.REGISTER, "calc.add")
        self.relay.second()
        self.assertEqual(self.n1.data(frames.SERVICES)[-1], {"node_id": "relay", "functions": {"add": "calc"}})
        self.assertEqual(self.n1.result("init", "allrpcs", {"rpc_provider": "calc"}), [{"name": "add", "note": ""}])

        number = self.n1.call("calc", "add", {"a": 5})
        (call,) = self.eve.receive(kinds.PULL)
        self.assertEqual((call.name, json.loads(call.body)), ("calc.add", {"a": 5}))

        self.eve.send(kinds.REPLY, "", b"five", codec=kinds.TEXT, seq=call.seq)
        (received,) = self.n1.take(frames.RESPONSE)
        self.assertEqual((received.invoke_id, received.data), (number, '{"Fun":"add","Result":"five","Error":""}'))

    def test_relay_call_errors_are_reported(self) -> None:
        self.assertEqual(self.n1.result("calc", "add"), NOT_FOUND)

        self.eve.send(kinds.REGISTER, "calc.add")
        for _ in range(2):
            self.n1.send(frames.REQUEST, {"Fun": "add"}, entity="calc", invoke_id=-7)
        self.assertEqual([message.body for message in self.eve.receive(kinds.PULL)], [b"{}"])
        self.relay.door.pass_time(6.2)
        again, late = (message["Error"] for message in self.n1.data(frames.RESPONSE))
        self.assertEqual(again, "duplicate invokeId: -7")
        self.assertIn("deadline", late)

    def test_init_functions_exist_unless_overridden(self) -> None:
        for function, params, expected in (
            ("add", {"a": 5, "b": 6}, {"sum": 11}),
            ("echo", {"a": 1}, {"echo": {"a": 1}}),
            ("time", None, {"time": "2001-09-09T01:46:40Z"}),
            ("reverse", {"s": "aé"}, {"reversed": "éa"}),
            ("randint", {"min": 3, "max": 3}, {"value": 3}),
            ("longtext", {}, {"data": "HelloWorld " * 100}),
        ):
            self.assertEqual(self.n1.result("init", function, params), expected)
        self.assertIn(self.n1.result("init", "randint", {"min": 4, "max": 3})["value"], (3, 4))
        self.assertEqual(self.n1.result("init", "add", {"a": 5}), {"sum": 5})
        self.assertIsInstance(self.n1.result("init", "add", {"a": []}), str)

        self.eve.send(kinds.REGISTER, "add")
        self.n1.call("init", "add")
        self.assertEqual((len(self.eve.receive(kinds.PULL)), self.n1.take(frames.RESPONSE)), (1, []))

    def test_node_functions_are_called_in_turn(self) -> None:
        """Only the node that was called can respond."""
        n2 = ScriptedPeer(self.relay, "n2")
        for peer in (self.n1, n2):
            peer.send(frames.SERVICES, {"functions": {"add": "calc", "echo": "init"}})
        self.assertEqual(list(self.relay.core.hub.realms["default"].procedures), ["calc.add"])

        for node, other, answer, expected in (
            (n2, self.n1, {"Result": {"sum": 11}}, (kinds.REPLY, b'{"sum": 11}')),
            (self.n1, n2, {"Error": "no"}, (kinds.ERROR, b"no")),
            (n2, self.n1, {"Result": {"error": "why"}}, (kinds.ERROR, b"why")),
        ):
            self.eve.send(kinds.PULL, "calc.add", {"a": 5})
            (request,) = node.take(frames.REQUEST)
            self.assertEqual((request.entity, request.data), ("calc", '{"Fun":"add","Params":{"a":5}}'))
            other.send(frames.RESPONSE, {"Result": "forged"}, invoke_id=request.invoke_id)
            node.send(frames.RESPONSE, answer, invoke_id=request.invoke_id)
            self.assertEqual([(message.kind, message.body) for message in self.eve.receive()], [expected])

    def test_one_node_is_called_through_its_user(self) -> None:
        self.n1.send(frames.SERVICES, {"functions": {"add": "calc"}})
        self.eve.send(kinds.PULL, "whoami", [1], user="majula:n1")
        self.eve.send(kinds.PULL, "whoami", user="majula:n1")
        self.assertEqual(
            [(frame.entity, frame.data) for frame in self.n1.take(frames.REQUEST)],
            [("init", '{"Fun":"whoami","Params":{}}')],
        )
        self.assertIn(b"must be a JSON object", self.eve.receive(kinds.ERROR)[0].body)

        self.n1.transport.lose()
        self.relay.door.turn()
        self.eve.send(kinds.PULL, "calc.add")
        self.assertEqual(
            [message.get(kinds.ERROR_NAME) for message in self.eve.receive()], ["provider_lost", "no_provider"]
        )

    def test_p2p_pushes_work_both_ways(self) -> None:
        self.n1.send(frames.P2P, {"target_client": "eve", "payload": [1]})
        (push,) = self.eve.receive(kinds.PUSH)
        self.assertEqual((push.name, push.body, push.get(kinds.FROM_USER)), ("majula.private", b"[1]", "majula:n1"))

        self.eve.send(kinds.PUSH, "bob", b"hi", codec=kinds.TEXT, user="majula:n1")
        self.assertEqual(self.n1.data(frames.P2P), [{"target_client": "bob", "payload": "hi"}])


class SharedNameTests(MajulaCase):
    """The nodes ``n1`` and ``n2`` both have the function ``reboot`` of the provider ``agent``."""

    def setUp(self) -> None:
        super().setUp()
        self.n2 = ScriptedPeer(self.relay, "n2")
        self.announce()

    def announce(self) -> None:
        for peer in (self.n1, self.n2):
            peer.send(frames.SERVICES, {"functions": {"reboot": "agent"}})

    def register(self, **options: str) -> None:
        reply = self.eve.reply_to(self.eve.send(kinds.REGISTER, "agent.reboot", options))
        self.assertEqual(reply.kind, kinds.REPLY)

    def count_calls(self) -> list[int]:
        """Return the number of calls that have reached relay's client, ``n1`` and ``n2``."""
        for _ in range(3):
            self.relay.second()
        return [len(self.eve.receive(kinds.PULL)), *(len(peer.take(frames.REQUEST)) for peer in (self.n1, self.n2))]

    def test_call_to_relay_fails_if_only_other_nodes_have_the_function(self) -> None:
        self.n1.call("agent", "reboot")
        self.assertEqual(self.count_calls(), [0, 0, 0])
        self.assertEqual([response["Error"] for response in self.n1.data(frames.RESPONSE)], [NOT_FOUND])

    def test_client_can_register_a_function_that_other_nodes_have(self) -> None:
        self.register()
        self.announce()
        self.n1.call("agent", "reboot")
        self.assertEqual(self.count_calls(), [1, 0, 0])

    def test_calls_to_relay_skip_the_nodes_that_take_turns_with_its_client(self) -> None:
        self.register(policy="round_robin")
        for _ in range(6):
            self.n1.call("agent", "reboot")
        self.assertEqual(self.count_calls(), [6, 0, 0])

    def test_calls_that_name_no_node_take_turns_on_all(self) -> None:
        self.register(policy="round_robin")
        for _ in range(6):
            self.eve.send(kinds.PULL, "agent.reboot")
        self.assertEqual(self.count_calls(), [2, 2, 2])

    def test_node_can_be_called_while_a_client_has_the_name(self) -> None:
        self.register()
        self.eve.send(kinds.PULL, "agent.reboot", user="majula:n2")
        self.assertEqual(self.count_calls(), [0, 0, 1])

    def test_nodes_get_the_name_back_when_the_client_unregisters(self) -> None:
        self.register()
        self.eve.send(kinds.UNREGISTER, "agent.reboot")
        self.announce()
        for _ in range(2):
            self.eve.send(kinds.PULL, "agent.reboot")
        self.assertEqual(self.count_calls(), [0, 1, 1])

    def test_client_cannot_displace_another_client(self) -> None:
        self.register(policy="round_robin")
        other = self.relay.core.connect("bob")
        self.assertEqual(other.reply_to(other.send(kinds.REGISTER, "agent.reboot")).get(kinds.ERROR_NAME), "conflict")
