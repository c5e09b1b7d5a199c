"""Tests for Majula's HTTP and WebSocket API, exchanging messages with relay clients."""

from __future__ import annotations

import json
import socket
import sys
from contextlib import closing
from http.client import HTTPConnection
from typing import Any
from unittest.mock import ANY

from hypothesis import given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.majula.http.operations import METHODS
from relay.config import Limits, WebSocket
from relay.config.api import Api
from relay.config.auth import Anonymous, Auth, Permit
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.keys.procedures import KeyValueProcedures
from relay.keys.raft_elections import RaftElections
from relay.test.support.fakes_raft import FakeCluster
from relay.test.support.fixtures.listener import request_head
from relay.test.support.fixtures.majula_web import KEYS, WebCase
from relay.test.support.servers.node_process import WAIT_S, NodeProcess
from relay.test.support.strategies import runs
from relay.util.ports import free_port
from relay.wire import kinds

PUB = "/majula/pub?topic=t&msg=m"
RPC = "/majula/rpc/c1?target_node=node1&provider=calc&fun=add"


def rpc(fun: str, provider: str = "init", node: str = "node1", **args: object) -> dict[str, object]:
    """Return the message for a call."""
    return {"method": "RPC", "fun": fun, "invokeid": 3, "args": {"_target_node": node, "_provider": provider, **args}}


class SharedListenerTests(WebCase):
    protocols = ("majula", "mqtt", "http", "websocket")

    def upgrade_to_mqtt(self, path: str, **headers: str) -> bytes:
        transport = self.door.connect()
        transport.feed(request_head(path, "mqtt", {"Host": "localhost", **headers}))
        return self.receive_bytes(transport)

    def test_mqtt_is_served_on_unused_paths(self) -> None:
        for path in ("/", "/devices"):
            self.assertIn(b"Sec-WebSocket-Protocol: mqtt\r\n", self.upgrade_to_mqtt(path))

    def test_origin_is_checked_on_unused_paths(self) -> None:
        self.assertIn(b"HTTP/1.1 403 ", self.upgrade_to_mqtt("/devices", Origin="https://other.example"))

    def test_majula_keeps_its_own_paths(self) -> None:
        self.assertIn(b"HTTP/1.1 401 ", self.upgrade_to_mqtt("/majula/ws/ann"))

    def test_unused_path_needs_the_subprotocol(self) -> None:
        self.assertEqual(self.answer(self.upgrade("/devices")).status, 404)


class RequestTests(WebCase):
    def test_publish_and_subscribe(self) -> None:
        """An HTTP request that uses a connected client's ID does not disturb that client."""
        eve = self.core.connect("eve")
        ann = self.socket("/majula/ws/ann")
        eve.send(kinds.SUBSCRIBE, "t")
        ann.send({"method": "SUBSCRIBE", "topic": "t"})
        stream = self.begin("/majula/sub/ann?topic=t")
        self.assertIn(b"Content-Type: text/event-stream", self.receive_bytes(stream))
        expected = {"status": "published", "topic": "t", "client": "ann", "message": '{"a":\n1}'}
        self.assertEqual(self.ask("/majula/pub/ann?topic=t", {"topic": "lost", "msg": '{"a":\n1}'}), (200, expected))
        form = self.ask("/majula/pub", b"topic=t&msg=hi", Content_Type="application/x-www-form-urlencoded")
        self.assertRegex(form[1]["client"], r"^client-\d+$")
        self.assertEqual([(m.body, m.codec) for m in eve.receive(kinds.EVENT)], [(b'{"a":\n1}', 2), (b"hi", 1)])
        events = b'data: {"method":"PUBLISH","topic":"t","args":{"a":1}}\n\ndata: {"method":"PUBLISH","topic":"t"}\n\n'
        self.assertEqual((self.receive_bytes(stream), len(ann.take())), (events, 2))
        self.pass_time(16)
        self.assertEqual(self.receive_bytes(stream), b": ping\n\n")

    def test_send_reaches_clients_users_and_nodes(self) -> None:
        stream = self.begin("/majula/h/bob")
        far = self.core.connect("majula:node2")
        self.receive_bytes(stream)
        expected = {
            "status": "sent",
            "source_client": "a",
            "target_node": "node1",
            "target_client": "bob",
            "message": "m",
        }
        self.assertEqual(self.ask("/majula/send/a?target_node=node1&target_client=bob&msg=m"), (200, expected))
        private = b'data: {"method":"PRIVATE_MESSAGE","args":{"source_node":"node1","message":"m"}}\n\n'
        self.assertEqual(self.receive_bytes(stream), private)
        self.ask("/majula/send?target_node=node2&target_client=bob&msg=m")
        self.assertEqual([(push.name, push.body) for push in far.receive()], [("bob", b'"m"')])

    def test_rpc_replies_match_their_requests(self) -> None:
        eve = self.core.connect("eve")
        eve.send(kinds.REGISTER, "calc.add")
        first = self.begin(f"{RPC}&b=6&api_key=publish", b'{"a":5}')
        second = self.begin(f"{RPC}&args=%7B%7D")
        one, other = eve.receive(kinds.PULL)
        self.assertEqual(
            (json.loads(one.body), other.body, self.receive_bytes(first)), ({"a": 5, "b": "6"}, b"{}", b"")
        )
        eve.send(kinds.REPLY, "", {"sum": 11}, seq=one.seq)
        expected = {
            "fun": "add",
            "args": {"a": 5, "b": "6"},
            "client": "c1",
            "provider": "calc",
            "target_node": "node1",
        }
        self.assertEqual(self.json_response(first), (200, expected | {"result": {"sum": 11}, "success": True}))
        self.pass_time(10.2)
        failed: dict[str, object] = {"args": {}, "result": None, "success": False, "detail": ANY}
        failed["error"] = "RPC to calc on node1 failed"
        self.assertEqual(self.json_response(second), (200, expected | failed))

    def test_init_provider_has_builtin_functions(self) -> None:
        """A registered procedure overrides the built-in function of the same name."""

        def result(fun: str, **args: object) -> object:
            return self.ask(f"/majula/rpc?target_node=node1&provider=init&fun={fun}", args)[1]["result"]

        self.assertEqual(
            [result("add", a=5, b=6), result("echo", a=1), result("time"), result("whoami"), result("add", a="x", b=6)],
            [{"sum": 11}, {"echo": {"a": 1}}, {"time": "2001-09-09T01:46:40Z"}, {"id": "node1"}, None],
        )
        self.assertEqual(
            [result("longtext"), result("randint", min=4, max=4), result("reverse", s="ab")],
            [{"data": "HelloWorld " * 100}, {"value": 4}, {"reversed": "ba"}],
        )
        eve = self.core.connect("eve")
        for name in ("add", "calc.mul", "calc.deep.er", "other.f"):
            eve.send(kinds.REGISTER, name)
        self.begin("/majula/rpc?target_node=node1&provider=init&fun=add")
        self.assertEqual(len(eve.receive(kinds.PULL)), 1)
        rpcs = [{"name": "deep.er", "note": ""}, {"name": "mul", "note": ""}]
        listed = {"target_node": "node1", "provider": "calc", "rpcs": rpcs}
        self.assertEqual(self.ask("/majula/list_rpc?target_node=node1&provider=calc"), (200, listed))

    def test_errors_use_majula_wording(self) -> None:
        for target, body, status, error in (
            ("sub", None, 400, "missing topic"),
            ("pub?topic=t", None, 400, "missing topic or msg"),
            ("rpc", None, 400, "missing required fields: fun, targetNode, provider"),
            (f"{RPC[8:]}&args=[1]", None, 400, "invalid args JSON"),
            ("send", None, 400, "missing required fields: to_node, to_client, msg"),
            ("list_rpc?target_node=x&provider=p", None, 500, "RPC call failed or timed out"),
            ("connect_to_node?target_node_id=x", None, 500, "signaling client not available"),
            ("pub", b"[", 400, "JSON object or a form"),
            ("pub?" + "a=1&" * 101, None, 400, "at most 100 parameters"),
            ("pub", b" " * 4097, 413, "4096"),
            ("pub/a%00", None, 400, "control character"),
            ("h/majula:n1", None, 400, "linked nodes"),
            ("h/init", None, 400, "own functions"),
            ("h/root", None, 401, "needs a password"),
            ("sub?topic=" + "x" * 256, None, 400, "at most 255"),
            ("ws/a", None, 426, "WebSocket"),
            ("map/list", None, 403, "role admin"),
            ("join_raft_learner?api_key=operate", None, 501, "majula.token"),
            ("raft/get?api_key=operate", None, 501, "cluster section"),
            ("elect/join", None, 403, "role operate"),
        ):
            response = self.ask(f"/majula/{target}", body)
            self.assertEqual(response[0], status, (target, response))
            self.assertIn(error, response[1]["error"], (target, response))
        self.assertEqual(self.answer(self.begin("/majula/nothing")).body, b"404 page not found")


class AuthenticationTests(WebCase):
    def test_remote_hosts_need_a_key(self) -> None:
        for target, status in (
            (PUB, 401),
            (f"{PUB}&api_key=publish", 200),
            (f"{PUB}&api_key=read", 403),
            (f"{PUB}&api_key=narrow", 403),
            ("/majula/sub?topic=t&api_key=publish", 403),
            ("/majula/h/ann?api_key=publish", 403),
            ("/majula/h/bob?api_key=narrow", 403),
            ("/majula/sub?topic=t&api_key=narrow", 403),
            ("/majula/raft/get?api_key=narrow", 403),
            ("/majula/frp?api_key=operate", 403),
        ):
            self.assertEqual(self.ask(target, far=True)[0], status, target)
        self.assertEqual(self.json_response(self.upgrade("/majula/ws/ann", far=True))[0], 401)
        ann = self.socket("/majula/ws/ann", far=True, Authorization="Bearer narrow")
        self.assertEqual(ann.send({"method": "REGISTER_RPC", "fun": "f"}), [])
        self.assertIn("no permission", ann.send({"method": "PUBLISH", "topic": "t"})[0]["result"]["error"])
        wrong = self.begin(PUB, X_API_Key="wrong")
        self.pass_time(1.2)
        self.assertEqual(self.json_response(wrong)[0], 401)

    def test_local_client_has_anonymous_access(self) -> None:
        for sections, status in (
            ({"auth": Auth(anonymous=Anonymous(permissions=Permit()))}, 403),
            ({"auth": Auth(anonymous=Anonymous(enabled=False))}, 401),
            ({"api": Api(this_machine="nobody")}, 401),
            ({"auth": Auth(anonymous=Anonymous(enabled=False)), "api": Api(this_machine="publish")}, 200),
        ):
            self.use(**sections)
            self.assertEqual(self.ask(PUB)[0], status, sections)

    def test_cross_origin_page_is_not_local(self) -> None:
        self.use({"websocket": WebSocket(origins=("https://app.example",))})
        eve = self.core.connect("eve")
        eve.send(kinds.SUBSCRIBE, "t")
        for headers, status in (
            ({"Origin": "https://other.example"}, 403),
            ({"Origin": "null"}, 403),
            ({"Origin": "http://localhost:3000"}, 403),
            ({"Sec_Fetch_Site": "cross-site"}, 403),
            ({"Sec_Fetch_Site": "same-site"}, 403),
            ({"Referer": "http://other.example/"}, 403),
            ({"Host": "rebound.example"}, 401),
            ({"Host": "0.0.0.0:18080"}, 401),
            ({"X_Forwarded_For": "192.0.2.7"}, 401),
            ({"Origin": "https://app.example"}, 401),
            ({"method": "HEAD"}, 405),
        ):
            self.assertEqual(self.receive_bytes(self.begin(PUB, None, False, **headers))[9:12], b"%d" % status, headers)
        self.assertEqual(self.json_response(self.upgrade("/majula/ws/a", Origin="https://other.example"))[0], 403)
        self.assertEqual(eve.receive(kinds.EVENT), [])
        for more, body in (({"method": "OPTIONS"}, b'"Options Request!"'), ({"X_API_Key": "publish"}, ANY)):
            headers = {"Origin": "https://app.example", "Sec_Fetch_Site": "cross-site"} | more
            response = self.answer(self.begin(PUB, None, False, **headers))
            allowed = response.headers[b"access-control-allow-origin"]
            self.assertEqual(response.status, 200)
            self.assertEqual(response.body, body)
            self.assertEqual(allowed, b"https://app.example")


class PackageTests(WebCase):
    def test_captured_call_gives_captured_result(self) -> None:
        request = b'{"method":"RPC","fun":"add","invokeid":3,'
        request += b'"args":{"_target_node":"node1","_provider":"init","a":5,"b":6}}'
        result = {"method": "RPC_RESULT", "fun": "add", "invokeid": 3, "result": {"sum": 11}}
        self.assertEqual(self.socket("/majula/ws").send(request), [result])

    def test_publisher_receives_own_publication(self) -> None:
        ann = self.socket("/majula/ws/ann")
        publication = {"method": "PUBLISH", "topic": "a.*", "args": {"n": 1}}
        for method in ("REGISTER_CLIENT", "HEARTBEAT", "SUBSCRIBE"):
            self.assertEqual(ann.send({"method": method, "topic": "a.*"}), [])
        self.core.connect("eve").send(kinds.PUBLISH, "a.b", {})
        self.assertEqual(ann.send(publication), [publication | {"method": "SUB_RESULT"}])
        ann.send({"method": "UNSUBSCRIBE", "topic": "a.*"})
        self.assertEqual(ann.send(publication), [])

    def test_private_messages_are_delivered(self) -> None:
        ann = self.socket("/majula/ws/ann")
        eve = self.core.connect("eve")
        ann.send({"method": "SEND", "args": {"target_node": "node1", "target_client": "eve", "content": {"n": 1}}})
        (push,) = eve.receive()
        self.assertEqual(push.name, "majula.private")
        self.assertEqual(push.body, b'{"n":1}')
        self.assertEqual(push.get(kinds.FROM_USER), "ann")
        eve.send(kinds.PUSH, "hi", b"text", user="ann")
        self.core.connect("majula:node2").send(kinds.PUSH, "majula.private", [1], user="ann")
        expected = [{"source_node": "node1", "message": "text"}, {"source_node": "node2", "message": [1]}]
        self.assertEqual(ann.take(), [{"method": "PRIVATE_MESSAGE", "args": args} for args in expected])

    def test_client_function_becomes_procedure(self) -> None:
        calc = self.socket("/majula/ws/calc")
        ann = self.socket("/majula/ws/ann")
        eve = self.core.connect("eve")
        calc.send({"method": "REGISTER_RPC", "fun": "add", "args": {"note": "adds"}})
        seq = eve.send(kinds.PULL, "calc.add", {"a": 1})
        ann.send(rpc("add", "calc"))
        one, other = calc.take()
        self.assertEqual(one, {"method": "RPC_CALL_FROM_REMOTE", "fun": "add", "args": {"a": 1}, "invokeid": ANY})
        ann.send({"method": "RETURN_RESULT", "invokeid": one["invokeid"], "result": "forged"})
        calc.send({"method": "RETURN_RESULT", "invokeid": one["invokeid"], "result": 2})
        calc.send({"method": "RETURN_RESULT", "invokeid": other["invokeid"], "result": {"error": "no"}})
        returned = {"method": "RPC_RESULT", "fun": "add", "invokeid": 3, "result": {"error": "no"}}
        self.assertEqual((eve.reply_to(seq).body, ann.take()), (b"2", [returned]))
        seq = eve.send(kinds.PULL, "calc.add", [1])
        self.assertEqual((calc.take(), b"JSON object" in eve.reply_to(seq).body), ([], True))
        calc.send({"method": "UNREGISTER_RPC", "fun": "add"})
        self.assertIn("no provider", ann.send(rpc("add", "calc"))[0]["detail"])

    def test_call_for_other_node_reaches_its_user(self) -> None:
        self.use(limits=Limits(pending_pulls_max=1))
        ann = self.socket("/majula/ws/ann")
        far = self.core.connect("majula:node2")
        ann.send(rpc("whoami", node="node2"))
        self.assertIn("limits.pending_pulls_max", ann.send(rpc("whoami", node="node2"))[0]["detail"])
        far.send(kinds.REPLY, "", {"id": "node2"}, seq=far.receive(kinds.PULL)[0].seq)
        self.assertEqual(ann.take()[0]["result"], {"id": "node2"})

    def test_deep_json_does_not_harm_receivers(self) -> None:
        """The JSON is nested to just below the depth at which parsing fails."""
        ann = self.socket("/majula/ws/ann")
        eve = self.core.connect("eve")
        ann.send({"method": "SUBSCRIBE", "topic": "t"})
        for depth in (99, 100, *range(sys.getrecursionlimit() - 150, sys.getrecursionlimit())):
            body = b'{"a":%b%b}' % (b"[" * depth, b"]" * depth)
            eve.send(kinds.PUBLISH, "t", body, codec=kinds.JSON)
            self.assertEqual(["args" in message for message in ann.take()], [depth < 100])
        replies = ann.send(b'{"method":"PUBLISH","topic":"t","args":{"a":%b%b}}' % (b"[" * 100, b"]" * 100))
        self.assertIn("at most 100 levels", replies[0]["result"]["error"])

    def test_duplicate_id_or_quit_closes_connection(self) -> None:
        first = self.socket("/majula/ws/ann")
        second = self.socket("/majula/ws/ann")
        self.assertEqual((first.take(), first.closed), ([], (4000 + kinds.REPLACED, ANY)))
        second.send({"method": "QUIT"})
        self.assertEqual((second.take(), second.closed, self.core.hub.sessions), ([], (1000, ANY), {}))

    def test_garbage_does_not_close_connection(self) -> None:
        ann = self.socket("/majula/ws/ann?api_key=operate")
        texts = st.sampled_from(["", "node1", "init", "add", "randint", "allrpcs", "**", "$raft", "\0", "x" * 300])
        values = st.none() | st.integers() | st.floats(allow_nan=False) | texts
        keys = ["_target_node", "_provider", "target_node", "target_client", "a", "b", "min", "max", "rpc_provider"]
        methods = ["SUBSCRIBE", "UNSUBSCRIBE", "PUBLISH", "SEND", "REGISTER_RPC", "UNREGISTER_RPC", "RETURN_RESULT"]
        usual: Any = rpc("")["args"]
        fields: dict[str, st.SearchStrategy[object]] = {
            "method": st.just("RPC") | st.sampled_from(methods) | st.sampled_from([*METHODS]),
            "topic": texts,
            "fun": texts,
            "invokeid": st.integers(),
            "result": values,
            "args": st.dictionaries(st.sampled_from(keys), values).map(lambda extra: usual | extra),
        }

        @given(st.fixed_dictionaries(fields) | st.text().map(str.encode) | st.just(b'{"args":{"a":' + b"[" * 5000))
        @runs(200)
        def sent(package: object) -> None:
            ann.send(package)
            self.assertEqual((self.flushLoggedErrors(), ann.closed), ([], None))

        sent()


class GroupTests(WebCase):
    """Tests keys and elections on an in-memory cluster."""

    def setUp(self) -> None:
        self.use(api=Api(keys=KEYS, this_machine="operate"), limits=Limits(pending_pulls_max=1))
        self.cluster = FakeCluster(self.core.clock)
        self.application.add(KeyValueProcedures(self.cluster.keys[2]), own=True)
        self.core.hub.local_providers.update(self.application.providers())
        self.core.hub.system_procedure_guards["$raft"] = SystemProcedureGuard("$raft", local=False)
        self.own = RaftElections(self.cluster.keys[2], "node.2")

    def elections(self) -> RaftElections:
        """Return the elections of the second node, which is a follower."""
        return self.own

    def cluster_request(self, path: str, **args: object) -> tuple[int, Any]:
        """Send a request, let the cluster run, and return the response."""
        transport = self.begin(f"/majula/{path}", json.dumps({"group": "g"} | args).encode())
        self.cluster.run(0.2)
        return self.json_response(transport)

    def test_write_at_follower_is_acknowledged(self) -> None:
        expected = {"status": "ok", "group": "g", "key": "k"}
        written = (200, expected | {"result": {"success": True, "message": ANY}})
        self.assertEqual(self.cluster_request("raft/put", key="k", value={"n": 1}), written)
        pair = self.cluster.keys[1].state.keys.get("majula/g/k")
        self.assertEqual(pair and pair.value, b'{"n":1}')
        self.assertEqual(
            self.cluster_request("raft/get", key="k"),
            (200, expected | {"result": {"success": True, "value": {"n": 1}}}),
        )
        self.assertEqual(self.cluster_request("raft/delete", key="k"), written)
        self.assertEqual(self.cluster_request("raft/get", key="k"), (500, {"error": "leveldb: not found"}))

    def test_groups_work_over_websocket(self) -> None:
        ann = self.socket("/majula/ws/ann")
        request = {"invokeid": 7, "args": {"group": "g", "key": "k", "value": 1}}
        ann.send(request | {"method": "PUT_IN_GROUP"})
        self.assertIn(
            "limits.pending_pulls_max", ann.send(request | {"method": "GET_FROM_GROUP"})[0]["result"]["error"]
        )
        self.cluster.run(0.2)
        result = {"success": True, "message": ANY}
        self.assertEqual(ann.take(), [{"method": "PUT_IN_GROUP_RESPONSE", "invokeid": 7, "result": result}])
        status = {"method": "ELECTION_STATUS_RESULT", "result": {}}
        self.assertEqual(ann.send({"method": "GET_ELECTION_STATUS"}), [status])

    def test_node_leads_until_it_resigns(self) -> None:
        joined = {"status": "ok", "group": "g", "config": {"BaseOvertimeT": 1000, "GroupName": "g"}}
        self.assertEqual(self.cluster_request("elect/join", base_overtime_t=1000), (200, joined))
        self.assertEqual(self.cluster_request("elect/join"), (500, {"error": "candidate for group g already exists"}))
        other = RaftElections(self.cluster.keys[3], "node.3").campaign("majula.g", lambda _: None)
        stats = {"id": "node1", "state": 2, "group": "g", "heartbeat_count": 0, "state_changes": 1, "is_duty": True}
        self.assertEqual(self.cluster_request("elect/status"), (200, {"status": "ok", "group": "g", "stats": stats}))
        self.assertEqual(
            self.cluster_request("elect/giveup"), (200, {"status": "ok", "group": "g", "action": "giveup"})
        )
        self.assertEqual((self.cluster_request("elect/status")[1]["stats"]["state"], other.state), (1, "on-duty"))
        self.assertEqual(self.cluster_request("elect/leave")[1]["action"], "leave")
        self.assertEqual(self.cluster_request("elect/status"), (404, {"error": "选举组不存在"}))


class RunningNodeTests(SynchronousTestCase):
    def test_node_serves_api_and_signaling(self) -> None:
        port = free_port()
        link = free_port()
        peers = [{"node": 1, "address": f"tcp:127.0.0.1:{link}"}]
        cluster = {"name": "one", "node": 1, "listen": f"tcp:{link}:interface=127.0.0.1", "peers": peers}
        node = NodeProcess({"api": {"this_machine": "operate"}, "cluster": cluster})
        self.addCleanup(node.close)
        node.config["listeners"] += [
            {"address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["majula", "majula-signaling", "http"]},
            {"address": f"udp:127.0.0.1:{port}", "transport": "stun", "protocols": ["majula-signaling"]},
        ]
        node.config["timing"]["handshake_timeout_s"] = 600
        node.start()

        def ask(path: str) -> Any:
            with closing(HTTPConnection("127.0.0.1", port, timeout=WAIT_S)) as connection:
                connection.request("GET", f"/{path}")
                return json.load(connection.getresponse())

        node.wait_until(lambda: "stats" in ask("majula/elect/status"))
        for path, word in (("api/health", "healthy"), ("majula/elect/join?group=g", "ok"), (PUB[1:], "published")):
            self.assertEqual(ask(path)["status"], word)
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            probe.settimeout(WAIT_S)
            probe.sendto(b'{"node_id":"a","port":1}', ("127.0.0.1", port))
            self.assertEqual(json.loads(probe.recv(1024))["public_port"], probe.getsockname()[1])
