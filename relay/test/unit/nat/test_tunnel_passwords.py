"""Tests for the passwords of HTTP tunnels in one process. The model of access has those with real nodes."""

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.trace_access import has_credential
from relay.client.tunnels.options import Exposure
from relay.errors import ConfigError, Denied
from relay.nat.proxy.connectors import DynamicBackend
from relay.nat.proxy.passwords import GUESSES_MAX, WINDOW_S, PasswordGuard
from relay.nat.tunnels.endpoints import Ingress, TunnelEndpoint
from relay.test.support.fixtures.protected_site import authorization, request
from relay.test.support.fixtures.reverse_proxy import OK, A, ProxyCase, status
from relay.util.redaction import redact_bytes
from relay.wire.tunnels.messages import hash_password

PASSWORD = "marmot-walrus"
RIGHT = authorization(PASSWORD)
EXPOSURE = Exposure(kind="http", target=80, password=PASSWORD)
OVERRIDING_HEADERS = (
    b"X-Accel-Expires surrogate-control Edge-Control CDN-Cache-Control Vercel-CDN-Cache-Control".split()
)


class ProtectedCase(ProxyCase):
    def setUp(self):
        super().setUp()
        self.shop = self.place("shop")
        guard = PasswordGuard("shop", hash_password(PASSWORD.encode()), self.proxy.wrong_guesses)
        self.proxy.add_dynamic_route("shop", [DynamicBackend("one", self.shop, guard=guard)])
        self.pool("tunnel:shop")


class CheckTests(ProtectedCase):
    def test_browser_is_asked_for_the_password(self):
        self.assertIn(b'WWW-Authenticate: Basic realm="shop"', self.get().take())

    def test_wrong_or_malformed_credentials_open_no_connection(self):
        for line in (
            authorization(""),
            authorization(PASSWORD[:-1]),
            authorization("", user=PASSWORD),
            RIGHT.replace("Basic", "Bearer"),
            f"Proxy-{RIGHT}",
            "Authorization: Basic",
            "Authorization: Basic é!",
        ):
            self.assertEqual(status(self.get("/", line)), 401, line)
        self.assertEqual(self.shop.wires, [])

    def test_one_request_is_one_guess(self):
        self.assertEqual(status(self.get("/", authorization("wrong"), RIGHT)), 401)

    def test_no_copy_of_the_password_is_forwarded(self):
        self.get("/", RIGHT.replace("Basic", "bAsIc "), RIGHT)
        self.assertNotIn(b"authorization", self.backend_request()[2].lower())

    def test_other_backend_of_the_pool_does_not_get_the_password(self):
        self.pool("tunnel:shop", A)
        self.shop.mode = "refuses"
        for _ in range(2):
            self.get("/", RIGHT)
            self.assertNotIn(b"authorization", self.backend_request()[2])

    def test_password_is_removed_while_the_tunnel_is_unhealthy(self):
        self.pool("tunnel:shop", A)
        self.proxy.add_dynamic_route("shop", [])
        self.get("/", RIGHT)
        self.assertNotIn(b"authorization", self.backend_request()[2])

    def test_password_is_removed_after_the_tunnel_has_closed(self):
        self.pool("tunnel:shop", A)
        self.proxy.remove_dynamic_route("shop")
        self.get("/", RIGHT)
        self.assertNotIn(b"authorization", self.backend_request()[2])

    def test_password_is_removed_before_the_tunnel_has_ever_opened(self):
        self.pool("tunnel:unseen", A)
        self.get("/", RIGHT)
        self.assertNotIn(b"authorization", self.backend_request()[2])

    def test_tunnel_that_returns_without_a_password_gets_credentials(self):
        self.proxy.remove_dynamic_route("shop")
        self.proxy.add_dynamic_route("shop", [DynamicBackend("one", self.shop)])
        self.get("/", RIGHT)
        self.assertIn(b"authorization: Basic", self.backend_request()[2])

    def test_pool_without_a_password_forwards_credentials(self):
        self.pool(A)
        self.get("/", RIGHT)
        self.assertIn(b"authorization: Basic", self.backend_request()[2])

    def test_retry_from_an_open_backend_is_checked(self):
        self.pool("tunnel:shop", A)
        self.place(A).mode = "refuses"
        self.assertEqual([status(self.get()) for _ in range(2)], [401, 401])

    def test_requests_behind_an_admitted_one_are_checked(self):
        client = self.client(request(PASSWORD) + request() * 1000)
        _, wire, _ = self.backend_request()
        wire.send(OK)
        self.wait(1)
        self.assertEqual(client.take().count(b"HTTP/1.1 401"), 1000)
        self.assertEqual(wire.take(), b"")

    def test_body_of_a_refused_request_is_not_invited(self):
        client = self.get("/", "Content-Length: 9", "Expect: 100-continue", method="POST")
        self.assertEqual(status(client), 401)

    def test_shared_caches_may_not_keep_the_response(self):
        client = self.get("/", RIGHT)
        self.backend_request()[1].send(OK)
        self.assertIn(b"\r\nCache-Control: private\r\n", client.take())

    def headers_of_response(self, extra_headers):
        client = self.get("/", RIGHT)
        self.backend_request()[1].send(OK.replace(b"\r\n", b"\r\n" + extra_headers, 1))
        return client.take()

    def test_private_comes_before_the_backends_cache_control(self):
        response = self.headers_of_response(b"Cache-Control: public, max-age=600\r\n")
        values = [line.partition(b": ")[2] for line in response.split(b"\r\n") if line.startswith(b"Cache-Control")]
        self.assertEqual(values, [b"private", b"public, max-age=600"])

    def test_headers_that_override_cache_control_are_removed(self):
        overriding = b"".join(b"%b: max-age=600\r\n" % name for name in OVERRIDING_HEADERS)
        response = self.headers_of_response(overriding + b"Cache-Control: max-age=5\r\n")
        self.assertNotIn(b"max-age=600", response)
        self.assertIn(b"\r\nCache-Control: max-age=5\r\n", response)

    def test_backend_without_a_password_keeps_its_headers_for_caches(self):
        self.pool(A)
        self.assertIn(b"\r\nX-Accel-Expires: 600\r\n", self.headers_of_response(b"X-Accel-Expires: 600\r\n"))

    def test_health_checks_of_a_pool_do_not_reach_the_service(self):
        self.pool("tunnel:shop", A, health={"path": "/"})
        self.wait(1)
        self.assertEqual(self.backend_request()[0], A)

    def test_raw_streams_are_refused(self):
        endpoint = TunnelEndpoint(EXPOSURE.wanted(), ("default", "ann"), lambda _: Ingress(), lambda: None)
        self.assertRaises(Denied, endpoint.choose_tunnel, "192.0.2.1")


class GuessingTests(ProtectedCase):
    def use_up_guesses(self, *lines, user=None, **client):
        for number in range(GUESSES_MAX):
            guess = authorization(str(number), user or f"user{number}")
            self.assertEqual(status(self.get("/", guess, *lines, **client)), 401)

    def test_right_guess_beyond_the_limit_looks_like_a_wrong_one(self):
        self.use_up_guesses()
        self.assertEqual([status(self.get("/", line)) for line in (RIGHT, authorization("wrong"))], [429, 429])

    def test_guesses_expire(self):
        self.use_up_guesses()
        self.wait(WINDOW_S)
        self.assertEqual(len(self.proxy.wrong_guesses), 0)
        self.assertEqual(self.served("/", RIGHT), "shop")

    def test_outdated_password_counts_once(self):
        for _ in range(2 * GUESSES_MAX):
            self.get("/", authorization("outdated"))
        self.assertEqual(self.served("/", RIGHT), "shop")

    def test_stranger_at_the_same_address_does_not_lock_out_a_known_visitor(self):
        self.served("/", RIGHT)
        self.use_up_guesses()
        self.assertEqual(self.served("/", RIGHT), "shop")

    def test_known_name_has_a_limit_too(self):
        self.served("/", RIGHT)
        self.use_up_guesses(user="ann")
        self.assertEqual(status(self.get("/", RIGHT)), 429)

    def test_stranger_cannot_claim_the_address_of_a_visitor(self):
        self.use_up_guesses("X-Forwarded-For: 192.0.2.1", user="ann", address="192.0.2.9")
        self.assertEqual(self.served("/", RIGHT, address="192.0.2.1"), "shop")

    def test_visitors_behind_a_trusted_proxy_are_told_apart(self):
        self.use_up_guesses("X-Forwarded-For: 192.0.2.9", address="10.9.9.9")
        self.assertEqual(self.served("/", RIGHT, "X-Forwarded-For: 192.0.2.1", address="10.9.9.9"), "shop")

    def test_ipv6_network_has_one_allowance(self):
        self.use_up_guesses(address="2001:db8::1")
        self.assertEqual(status(self.get("/", RIGHT, address="2001:db8::2")), 429)

    def test_many_strangers_neither_grow_the_table_nor_lock_anybody_out(self):
        self.proxy.wrong_guesses._windows.size_max = 3
        for number in range(5):
            self.use_up_guesses(address=f"198.51.100.{number}")
        self.assertEqual(len(self.proxy.wrong_guesses), 3)
        self.assertEqual(self.served("/", RIGHT), "shop")


class OptionTests(SynchronousTestCase):
    def test_only_http_has_passwords(self):
        for kind in ("tcp", "udp"):
            self.assertRaises(ConfigError, Exposure(kind=kind, target=80, password=PASSWORD).wanted)

    def test_password_that_nobody_could_type_is_refused(self):
        for password in (None, b"secret", "secret\n"):
            self.assertRaises(ConfigError, Exposure(kind="http", target=80, password=password).wanted)

    def test_password_is_not_sent(self):
        self.assertNotIn(PASSWORD.encode(), msgspec.json.encode(EXPOSURE.wanted()))

    def test_repr_is_masked(self):
        self.assertNotIn(PASSWORD, repr(EXPOSURE))
        self.assertNotIn(EXPOSURE.wanted().hashed_password, repr(EXPOSURE.wanted()))

    def test_hash_is_masked_by_its_name(self):
        wanted = EXPOSURE.wanted()
        self.assertNotIn(wanted.hashed_password.encode(), redact_bytes(msgspec.json.encode(wanted)))

    def test_traces_omit_the_hash_in_binary_encodings(self):
        for procedure in ("$tunnel.open", "$tunnel.open_protected"):
            self.assertTrue(has_credential(procedure, msgspec.msgpack.encode([1, EXPOSURE.wanted()])))
