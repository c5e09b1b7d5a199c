"""Tests for the reverse proxy's routing table: routes, policies, health, tunnel routes and versions."""

from __future__ import annotations

import re
from collections import Counter
from pathlib import Path

import msgspec
from twisted.internet.protocol import Protocol
from twisted.internet.testing import MemoryReactorClock
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.config import Config
from relay.config.loader.own_paths import private_paths
from relay.config.proxy import Acme, Pool, Route, Table
from relay.config.proxy import Proxy as Options
from relay.http.message import HttpPeer
from relay.nat.proxy import validation as tables
from relay.nat.proxy.connectors import DynamicBackend, SocketConnector
from relay.nat.proxy.versions import BY_FILE, TableHistory
from relay.test.support.fixtures.reverse_proxy import OK, A, B, C, ProxyCase, status


class SocketConnectorTests(SynchronousTestCase):
    def test_leaves_the_time_limit_to_its_caller(self):
        reactor = MemoryReactorClock()
        SocketConnector(reactor, "127.0.0.1:1").open(Protocol(), HttpPeer())
        [(_, _, _, timeout_s, _)] = reactor.tcpClients
        self.assertGreater(timeout_s, 3600)


class RouteTests(ProxyCase):
    def routes(self, *routes) -> None:
        """Install routes that have one backend each: ``r0:1``, ``r1:1`` and so on."""
        pools = [{"name": f"r{number}", "backends": [{"address": f"r{number}:1"}]} for number in range(len(routes))]
        self.use([{**route, "pool": f"r{number}"} for number, route in enumerate(routes)], pools)

    def test_routes_match_by_priority_host_then_path(self):
        self.routes(
            {},
            {"host": "*.example"},
            {"host": "*.b.example"},
            {"host": "a.b.example"},
            {"host": "a.b.example", "path": "/api/"},
            {"path": "/long/path"},
            {"path": "/all", "priority": 1},
        )
        for host, path, expected in (
            ("example", "/", 0),
            ("x.y.example", "/", 1),
            ("x.b.example", "/", 2),
            ("A.b.example.:80", "/apis", 3),
            ("a.b.example", "/api", 4),
            ("a.b.example", "//%61pi/x", 4),
            ("a.b.example", "/long/path", 3),
            ("[::1]:80", "/long/path?x", 5),
            ("a.b.example", "/all/x", 6),
        ):
            self.assertEqual(self.served(path, host=host), f"r{expected}:1", (host, path))

    def test_path_spelling_cannot_bypass_allow(self):
        self.routes({"host": "h"}, {"host": "h", "path": "/admin", "allow": ["10.0.0.0/8"], "deny": ["10.1.0.0/16"]})
        for path, expected in (
            ("/admin", 403),
            ("/%61dmin/x", 403),
            ("//admin", 403),
            ("/admin%2fx", 403),
            ("/x/../admin", 400),
            ("/x/%2e%2E/admin", 400),
            ("/x/..;/admin", 400),
            ("/./admin", 400),
            ("/x\\..\\admin", 400),
            ("http://other/", 404),
        ):
            self.assertEqual(status(self.get(path)), expected, path)
        self.assertEqual(status(self.get("/admin", address="10.1.0.1")), 403)
        self.assertEqual((self.served("/admin", address="10.2.0.1"), self.served("/.x/a..b")), ("r1:1", "r0:1"))

    def test_path_parameters_cannot_bypass_routes(self):
        """Some backends read ``/a;x/b`` as ``/a/b``."""
        self.routes({}, {"path": "/a/b", "allow": ["10.0.0.0/8"]})
        for path in ("/a/b;x", "/a/b;", "/a/b%3Bx/c", "/a;x/b", "/;x/a/b", "/a;x%2fy/b"):
            self.assertEqual(status(self.get(path)), 400, path)
        self.assertEqual((status(self.get("/a/b/c;x")), self.served("/a/c;x")), (403, "r0:1"))

    def test_stripping_prefix_preserves_rest_of_path(self):
        self.routes({"path": "/api", "strip_prefix": True})
        for path, expected in (("/api", "/"), ("/api?a", "/?a"), ("/api/a%2Fb?c", "/a%2Fb?c"), ("/%61pi/%0a", "/%0A")):
            self.get(path)
            self.assertEqual(self.backend_request()[2].split(b" ")[1].decode(), expected)

    def test_https_only_redirects_except_acme_challenge(self):
        root = Path(self.mktemp())
        (root / ".well-known/acme-challenge").mkdir(parents=True)
        (root / ".well-known/acme-challenge/t-1").write_text("proof")
        (root / "secret").write_text("no")
        self.options(acme=Acme(webroot=str(root)))
        self.routes({"https_only": True})

        self.assertRegex(self.get("/a?b", host="h:80").take(), rb"(?s) 308 .*Location: https://h/a\?b\r\n")
        self.assertEqual(self.served(secure=True), "r0:1")
        self.assertTrue(self.get("/.well-known/acme-challenge/t-1").take().endswith(b"\r\n\r\nproof"))
        for token in ("t-2", "../../secret", ""):
            self.assertEqual(status(self.get(f"/.well-known/acme-challenge/{token}")), 404)

    def test_acme_challenge_that_is_linked_to_an_own_file_is_not_served(self):
        root = Path(self.mktemp()).absolute()
        (root / ".well-known/acme-challenge").mkdir(parents=True)
        (root / "identity.key").write_text("secret")
        (root / ".well-known/acme-challenge/t-1").symlink_to(root / "identity.key")
        self.options(acme=Acme(webroot=str(root)))
        self.proxy.own_files.add(private_paths(Config(data=str(root))))
        self.assertEqual(status(self.get("/.well-known/acme-challenge/t-1")), 404)

    def test_table_change_applies_to_next_request(self):
        client = self.get()
        _, old, _ = self.backend_request()
        self.pool(B)
        old.send(OK)
        client.send(b"GET / HTTP/1.1\r\nHost: h\r\n\r\n")
        self.assertEqual((client.take(), old.disconnecting, self.backend_request()[0]), (OK, True, B))


class PolicyTests(ProxyCase):
    def shares(self, count: int) -> dict[str, int]:
        """Send ``count`` requests, and return how many each backend served."""
        return dict(Counter(self.served() for _ in range(count)))

    def test_weights_apply_only_to_weighted_policy(self):
        self.pool({"address": A, "weight": 2}, B)
        self.assertEqual(self.shares(6), {A: 3, B: 3})
        self.pool({"address": A, "weight": 2}, B, policy="weighted")
        self.assertEqual([self.served() for _ in range(6)], [A, B, A] * 2)

    def test_stuck_backend_gets_no_more_requests(self):
        for policy in ("least_connections", "two_choices"):
            self.pool(A, B, C, policy=policy)
            client = self.get()
            stuck = self.backend_request()[0]
            self.assertNotIn(stuck, self.shares(20))
            client.end()

    def test_hash_moves_only_keys_of_removed_backend(self):
        self.pool(A, B, {"address": C, "weight": 2}, policy="hash", hash_by="header:X-User")
        before = [self.served("/", f"X-User: {number}") for number in range(200)]
        self.assertTrue(80 < before.count(C) < 120 and before.count(A) > 30, Counter(before))

        self.pool(A, {"address": C, "weight": 2}, policy="hash", hash_by="header:X-User")
        after = [self.served("/", f"X-User: {number}") for number in range(200)]
        self.assertEqual({old for old, new in zip(before, after, strict=True) if old != new}, {B})

        for by in ("address", "path"):
            self.pool(A, B, C, policy="hash", hash_by=by)
            self.assertEqual(len(self.shares(5)), 1)

    def test_cookie_keeps_client_on_its_backend(self):
        self.pool(A, policy="cookie")
        client = self.get(secure=True)
        self.backend_request()[1].send(OK)
        (cookie,) = re.findall(
            r"Set-Cookie: (relay_backend=\w+); Path=/; HttpOnly; SameSite=Lax; Secure", str(client.take())
        )

        self.pool({"address": A, "draining": True}, B, policy="cookie")
        self.assertEqual((self.served("/", f"Cookie: x=y; {cookie}"), self.shares(3)), (A, {B: 3}))
        self.pool(B, policy="cookie")
        self.assertEqual(self.served("/", f"Cookie: {cookie}"), B)

    def test_full_or_empty_pool_gives_503(self):
        self.pool(A, B, requests_max=1)
        self.assertEqual([status(self.get()) for _ in range(3)], [0, 0, 503])
        self.pool()
        self.assertEqual(status(self.get()), 503)

    def test_new_backends_share_grows_slowly(self):
        self.pool(A, B, slow_start_s=10)
        self.assertEqual((self.shares(22), self.states()[B]), ({A: 20, B: 2}, "starting"))
        self.wait(5)
        self.assertEqual(self.shares(30), {A: 20, B: 10})
        self.wait(5)
        self.assertEqual((self.shares(10), self.states()[B]), ({A: 5, B: 5}, "up"))

    def test_failing_backend_is_rested_unless_last(self):
        self.pool(A, B, fails_max=2, rest_s=3)
        self.places[A].mode = "refuses"
        self.shares(4)
        self.places[A].mode = "accepts"
        self.pool(B, A, fails_max=2, rest_s=3)
        self.assertEqual((self.states()[A], self.shares(4)), ("resting", {B: 4}))

        self.pool(A, {"address": B, "draining": True})
        self.assertEqual(self.served(), A)
        self.wait(3)
        self.assertEqual(self.states()[A], "up")

    def test_health_checks_follow_fall_and_rise(self):
        self.pool(A, health={"path": "/ok", "every_s": 0.9, "timeout_s": 0.4, "fall": 3, "rise": 2})
        self.wait(0.25)
        states = []
        for answer in (b"HTTP/1.1 500 No\r\n", OK, b"HTTP/1.1 404 No\r\n", b"what", None, OK, b"HTTP/1.0 302 X\r\n"):
            _, wire, request = self.backend_request()
            self.assertTrue(request.startswith(b"GET /ok HTTP/1.1\r\nHost: localhost\r\n"))
            if answer is None:
                self.wait(0.5)
                self.assertEqual(status(self.get()), 503)
            else:
                wire.send(answer)
                wire.end()
            states.append(self.states()[A])
            self.wait(1)
        self.assertEqual(states, ["up", "up", "up", "up", "down", "down", "up"])

        self.pool()
        self.assertEqual(len(self.wheel), 1)  # the client that was refused


class OfferTests(ProxyCase):
    def test_tunnel_route_survives_table_changes(self):
        requests = []
        backend = DynamicBackend(
            "one", self.place(B), reuses_connections=False, on_request=lambda *request: requests.append(request)
        )
        self.proxy.add_dynamic_route("demo", [backend], Route(host="demo.example", pool="demo"))
        self.pool(C)
        self.assertEqual([self.served("/x", host=host) for host in ("demo.example", "h", "demo.example")], [B, C, B])
        self.assertEqual(requests, [("GET", "/x", 200, 0.0, "192.0.2.1")] * 2)
        self.assertEqual([client.host for client in self.places[B].clients], ["192.0.2.1"] * 2)

        self.proxy.add_dynamic_route("demo", [], Route(host="demo.example", pool="demo"))
        self.assertEqual(status(self.get(host="demo.example")), 503)
        self.proxy.remove_dynamic_route("demo")
        self.assertEqual(self.served(host="demo.example"), C)

    def test_table_can_name_tunnel_as_backend(self):
        self.pool("tunnel:demo")
        self.assertEqual(status(self.get()), 503)
        self.proxy.add_dynamic_route(
            "demo", [DynamicBackend("one", self.place(A)), DynamicBackend("two", self.place(B))]
        )
        self.assertEqual({self.served(), self.served()}, {A, B})
        self.proxy.remove_dynamic_route("demo")
        self.assertEqual((status(self.get()), self.places[A].wires[0].disconnecting), (503, True))

    def test_conflicting_or_excess_offer_is_refused(self):
        self.use([{"host": "a", "pool": "p"}, {"host": "b", "path": "/api", "pool": "p"}], [{"name": "p"}])
        self.options(routes_max=2)
        self.proxy.add_dynamic_route("one", [], Route(host="b", path="/one", pool="one"))
        for host, path, error in (
            ("b", "/one/", errors.Conflict),
            ("a", "/", errors.Conflict),
            ("b", "/api/x", errors.Conflict),
            ("a", "/login", errors.Conflict),
            ("-x", "/", errors.BadName),
            ("c", "/../x", errors.BadName),
        ):
            self.assertRaises(error, self.proxy.add_dynamic_route, "two", [], Route(host=host, path=path, pool="two"))
        self.proxy.add_dynamic_route("two", [])
        self.assertRaises(errors.LimitExceeded, self.proxy.add_dynamic_route, "three", [])

    def test_table_takes_precedence_over_offer(self):
        self.proxy.add_dynamic_route(
            "demo", [DynamicBackend("one", self.place(B))], Route(host="h", path="/login", pool="demo")
        )
        for host, expected in (("h", A), ("other", B)):
            self.use([{"host": host, "pool": "p"}], [{"name": "p", "backends": [{"address": A}]}])
            self.assertEqual(self.served("/login"), expected)


class ProblemTests(SynchronousTestCase):
    def test_invalid_table_is_reported_with_location(self):
        """Values that could inject text into another program's configuration are invalid too."""
        hosts = ("A.example", "a:80", "a;b", "*", "a\n")
        paths = ("api", "/a b", "/a/..", '/"', "/a\n", "/a//b")
        addresses = ("a", "a:0", "a;b:1", "a:1\n", "unix:x", "unix:/a b", "procedure:$admin.x", "tunnel:")
        routes = [{"host": value} for value in hosts] + [{"path": value} for value in paths] + [{"allow": ["x"]}]
        table = {
            "routes": [*({**route, "pool": "p"} for route in routes), {"path": "/x", "pool": "q"}, {"pool": "p"}],
            "pools": [
                {"name": "p", "backends": [{"address": address} for address in (*addresses, A, A)]},
                {"name": "p"},
            ],
        }
        locations = [problem.partition(":")[0] for problem in tables.problems(msgspec.convert(table, Table), Options())]
        self.assertEqual(
            locations,
            [
                *(f"pools[0].backends[{number}].address" for number in (*range(8), 9)),
                "pools[1].name",
                *(f"routes[{number}].{'host' if number < 5 else 'path'}" for number in range(11)),
                "routes[11].allow[0]",
                "routes[12].pool",
                "routes[13]",
            ],
        )
        limited = tables.problems(msgspec.convert(table, Table), Options(routes_max=13, backends_max=9))
        self.assertRegex(next(limited) + next(limited), "routes_max.*backends_max")


class VersionTests(SynchronousTestCase):
    def test_last_ten_versions_survive_restart(self):
        file = Path(self.mktemp()) / "tables.json"
        versions = TableHistory(file)
        for number in (*range(1, 14), 13):
            versions.add(Table(pools=(Pool(name=f"p{number}"),)), 0.0, BY_FILE if number == 1 else "ann", "set")

        reloaded = TableHistory(file)
        self.assertEqual([version.number for version in reloaded.saved.versions], list(range(3, 14)))
        self.assertEqual((reloaded.get(3).table.pools[0].name, reloaded.saved.configured.pools[0].name), ("p3", "p1"))
        self.assertRaises(errors.NotFound, reloaded.get, 2)

        file.write_text("{")
        self.assertRaises(errors.ConfigError, TableHistory, file)

    def test_unsaved_table_is_not_applied(self):
        folder = Path(self.mktemp())
        versions = TableHistory(folder / "tables.json")
        folder.write_text("in the way")
        self.assertRaises(errors.Unavailable, versions.add, Table(pools=(Pool(name="p"),)), 0.0, "ann", "set")
        self.assertEqual(versions.newest.number, 0)
