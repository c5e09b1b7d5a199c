"""Tests that ``relay.node.checks.config`` reports conflicting, missing and unsafe settings."""

from __future__ import annotations

from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.config import ChannelRule, Config, Handlers, Http, Limits, Listener, Timing, Tls, WebSocket
from relay.config.auth import Anonymous, Auth, CallOut, Jwt, Permit, StaticUser
from relay.config.history import ChannelHistory
from relay.config.kcp import Kcp
from relay.config.mesh import Mesh
from relay.config.queues import PushRule, QueueRule
from relay.config.redis import Redis
from relay.config.webhooks import Webhook
from relay.errors import ConfigError
from relay.node.checks import listeners
from relay.node.checks.config import check, problems
from relay.node.endpoints import parse_endpoint

LOCAL = "tcp:8000:interface=127.0.0.1"
NO_ANONYMOUS = Auth(anonymous=Anonymous(enabled=False))


def with_listeners(*listeners: Listener, auth: Auth = NO_ANONYMOUS) -> Config:
    """Return a configuration with these listeners, by default without anonymous access."""
    return Config(listeners=listeners, auth=auth)


class MeshTests(SynchronousTestCase):
    def test_secret_and_discovery_are_validated(self):
        self.assertEqual(problems(Config(mesh=Mesh(secret="0123456789abcdef"))), [])
        wrong = Mesh(
            secret="short", find=("multicast", "relay.example", "::1:7400"), group="10.0.0.1:7400", listen="unix:/x"
        )
        reported = problems(Config(mesh=wrong))
        beginnings = [
            "mesh.secret: expected at least 16 bytes",
            "mesh.listen: expected a TCP endpoint such as tcp:7400, got unix:/x",
            "mesh.group: expected an IPv4 multicast address",
            "mesh.find: expected HOST:PORT, such as 10.0.0.5:7400, got 'relay.example'",
            "mesh.find: write an IPv6 address in brackets",
        ]
        self.assertEqual([line.startswith(text) for line, text in zip(reported, beginnings, strict=True)], [True] * 5)


class SafeTests(SynchronousTestCase):
    def test_defaults_are_safe(self):
        self.assertEqual(problems(Config()), [])

    def test_public_anonymous_listener_is_refused(self):
        for address in (
            "tcp:8000",
            "tcp:8000:interface=0.0.0.0",
            "tcp6:8000",
            "tcp:8000:10.0.0.1",
            "tcp:8000:interface=\\:\\:",
            "systemd:domain=INET:index=0",
        ):
            reported = problems(with_listeners(Listener(address=address), auth=Auth()))
            self.assertEqual(
                reported,
                [
                    f"listeners[0].address: other machines can reach {address}, and anonymous sessions are allowed. "
                    "Listen on 127.0.0.1, set auth.anonymous.enabled: false, or confirm it with "
                    "auth.allow_anonymous: true, or for this listener alone with "
                    "anonymous.access: public. If a plugin checks your logins, choose auth.anonymous.enabled: false, "
                    "which keeps guests out even if the plugin is missing"
                ],
            )

    def test_loopback_and_unix_sockets_are_local(self):
        for address in (LOCAL, "tcp:1:interface=127.3.2.1", "tcp:1:localhost", "tcp6:1:interface=\\:\\:1", "unix:a"):
            self.assertEqual(problems(with_listeners(Listener(address=address), auth=Auth())), [], address)

    def test_public_anonymous_access_needs_opt_in(self):
        public = Listener(address="tcp:8000")
        for auth in (NO_ANONYMOUS, Auth(order=("static",)), Auth(allow_anonymous=True)):
            self.assertEqual(problems(with_listeners(public, auth=auth)), [])

    def test_check_raises_first_problem_with_count(self):
        check(Config())
        error = self.assertRaises(ConfigError, check, Config(listeners=(), reactor="epol"))
        self.assertEqual(
            str(error), "listeners: at least one listener is needed (and 1 more: relay config check lists them)"
        )


class EndpointTests(SynchronousTestCase):
    def test_address_options_are_parsed(self):
        parsed = parse_endpoint("tcp:80:interface=\\:\\:1")
        self.assertEqual((parsed.kind, parsed.options), ("tcp", {"port": "80", "interface": "::1"}))
        self.assertEqual(parse_endpoint("unix:/a\\:b:mode=600").options, {"address": "/a:b", "mode": "600"})
        self.assertEqual(parse_endpoint("systemd:domain=INET:index=0").options, {"domain": "INET", "index": "0"})

    def test_invalid_address_gives_one_error(self):
        for address, expected in (
            ("tpc:80", "there is no endpoint type 'tpc'; did you mean tcp?"),
            ("8000", "not an endpoint; write `address: tcp:8000`"),
            ("80a", "there is no endpoint type '80a'; the valid names are systemd, tcp, tcp6, unix, unixpacket"),
            ("tcp", "expected a port from 0 to 65535 after tcp:, got ''"),
            ("tcp:http", "expected a port from 0 to 65535 after tcp:, got 'http'"),
            ("tcp:65536", "expected a port from 0 to 65535 after tcp:, got '65536'"),
            ("tcp:80:interfce=::1", "tcp has no option 'interfce'; did you mean interface?"),
            ("tcp:80:interface=example.org", "expected an IP address as interface, got 'example.org'"),
            ("tcp6:80:interface=127.0.0.1", "127.0.0.1 is an IPv4 address; use tcp:"),
            ("tcp:80:127.0.0.1:50:1", "'1' is an extra argument; write options as name=value"),
            ("tcp:80:port=90", "port is given twice"),
            ("tcp:80:backlog=many", "expected a number as backlog, got 'many'"),
            ("unix:", "expected a path after unix:"),
            ("systemd:domain=INET", "systemd needs domain, and one of index and name"),
            ("systemd:0", "'0' is an extra argument; write options as name=value"),
        ):
            self.assertEqual(
                problems(with_listeners(Listener(address=address))), [f"listeners[0].address: {address}: {expected}"]
            )

    def test_other_twisted_endpoints_are_accepted(self):
        self.assertEqual(problems(with_listeners(Listener(address="stdio:"))), [])
        (problem,) = problems(with_listeners(Listener(address="ssl:443:privateKey=/nosuch.pem")))
        self.assertIn("listeners[0].address: ssl:443:privateKey=/nosuch.pem: ", problem)


class ListenerTests(SynchronousTestCase):
    def check_with(self, **options):
        return problems(with_listeners(Listener(**{"address": LOCAL, **options})))

    def test_duplicate_name_or_address_is_rejected(self):
        """Several listeners may use port 0."""
        a = Listener(name="a", address=LOCAL)
        b = Listener(name="a", address="unix:a")
        self.assertEqual(problems(with_listeners(a, b)), ["listeners[1].name: 'a' is the name of listeners[0] too"])

        c = Listener(name="c", address="tcp:port=8000:interface=127.0.0.1")
        self.assertEqual(
            problems(with_listeners(a, c)),
            [f"listeners[1].address: {c.address} is the address of listeners[0] too"],
        )

        free = [Listener(name=name, address="tcp:0:127.0.0.1") for name in "ab"]
        self.assertEqual(problems(with_listeners(*free)), [])

    def test_section_for_unused_protocol_is_rejected(self):
        self.assertEqual(
            self.check_with(protocols=("relay", "relay")), ["listeners[0].protocols: a protocol is given twice"]
        )
        self.assertEqual(
            self.check_with(websocket=WebSocket(compression=True)),
            ["listeners[0].websocket: has no effect without websocket in listeners[0].protocols"],
        )
        self.assertEqual(
            self.check_with(protocols=("relay", "websocket"), http=Http(page=False)),
            ["listeners[0].http: has no effect without http in listeners[0].protocols"],
        )
        self.assertEqual(self.check_with(protocols=("relay", "websocket", "http")), [])

    def test_websocket_path_cannot_shadow_http_path(self):
        for path in ("/metrics", "/api/v1/publish"):
            self.assertEqual(
                self.check_with(protocols=("http", "websocket"), websocket=WebSocket(path=path)),
                [f"listeners[0].websocket.path: {path} is used by http; choose another path, such as /ws"],
            )
        self.assertEqual(self.check_with(protocols=("websocket",), websocket=WebSocket(path="/")), [])

    def test_networks_must_be_addresses_or_cidr(self):
        self.assertEqual(self.check_with(allow=("10.0.0.0/8", "::1", "fe80::/10"), deny=("10.1.2.3/8",)), [])
        self.assertEqual(
            self.check_with(allow=("10.0.0.0/8", "10.0.0.0/33"), deny=("localhost",)),
            [
                "listeners[0].allow[1]: expected a network such as 10.0.0.0/8 or ::1/128, got '10.0.0.0/33'",
                "listeners[0].deny[0]: expected a network such as 10.0.0.0/8 or ::1/128, got 'localhost'",
            ],
        )

    def test_realm_must_be_valid_name(self):
        self.assertEqual(self.check_with(realm="a.*"), ["listeners[0].realm: 'a.*' is a pattern; use a name without *"])

    def test_reuse_port_needs_a_port(self):
        self.assertEqual(
            self.check_with(address="unix:a", reuse_port=True),
            ["listeners[0].reuse_port: needs a tcp, tcp6 or udp address, not unix:a"],
        )

    def test_kcp_requirements_are_checked(self):
        address = "udp:127.0.0.1:4000"
        kcp = Kcp(key="secret")
        where = "listeners[0]"
        self.assertEqual(self.check_with(address=address, transport="kcp", kcp=kcp), [])
        for options, expected in (
            ({"kcp": None}, f"{where}.kcp: transport kcp needs this section, with a key or a keyless cipher"),
            ({"kcp": Kcp()}, f"{where}.kcp: key: the cipher aes-256-gcm needs a key"),
            ({"kcp": Kcp(key="hex:12")}, f"{where}.kcp: a key after hex: has 64 hexadecimal digits"),
            ({"kcp": Kcp(key="a", error_correction="200/99")}, f"{where}.kcp: a group has at most 256 shards"),
            ({"protocols": ("relay", "http")}, f"{where}.protocols: kcp does not carry http"),
            ({"proxy_protocol": True}, f"{where}.proxy_protocol: works for streams only"),
            ({"address": "udp:4000"}, f"{where}.address: udp:4000: expected udp:HOST:PORT"),
            ({"address": LOCAL}, f"{where}.address: transport kcp needs udp:HOST:PORT, the address is {LOCAL}"),
        ):
            self.assertEqual(
                self.check_with(**{"address": address, "transport": "kcp", "kcp": kcp, **options}), [expected]
            )

        self.assertEqual(
            self.check_with(address=address),
            [f"{where}.address: transport stream needs one for streams, such as tcp:8000, the address is {address}"],
        )
        self.assertEqual(self.check_with(kcp=kcp), [f"{where}.kcp: has no effect without {where}.transport: kcp"])

        public = Config(
            listeners=(Listener(address="udp:0.0.0.0:4000", transport="kcp", kcp=kcp),),
            auth=Auth(allow_anonymous=False),
        )
        self.assertIn("other machines can reach udp:0.0.0.0:4000", problems(public)[0])

    def test_unreadable_certificate_gives_clear_error(self):
        self.assertEqual(
            self.check_with(tls=Tls(certificate="/nosuch/a.pem", key="/nosuch/b.pem")),
            ["listeners[0].tls: /nosuch/a.pem: No such file or directory"],
        )

        path = Path(self.mktemp())
        path.write_text("nothing")
        (problem,) = self.check_with(tls=Tls(certificate=str(path), key=str(path)))
        self.assertTrue(problem.startswith(f"listeners[0].tls: {path}: no PEM certificate"), problem)


class AuthTests(SynchronousTestCase):
    """The authenticators validate their own settings. These tests show that the check calls them."""

    def check_with(self, **options):
        reported = problems(Config(auth=Auth(**options)))
        self.assertEqual(len(reported), 1, reported)
        return reported[0]

    def test_order_must_name_existing_authenticators(self):
        self.assertEqual(
            self.check_with(order=("static", "anonymus")),
            "auth.order: 'anonymus' is not an authenticator, did you mean 'anonymous'?",
        )

    def test_issuer_needs_one_valid_key_source(self):
        self.assertIn(
            "exactly one of secret, public_key_file and jwks_url", self.check_with(jwt=(Jwt(algorithms=("RS256",)),))
        )
        both = Jwt(algorithms=("HS256",), secret="x" * 32, jwks_url="https://example.org/keys")
        self.assertIn("exactly one of", self.check_with(jwt=(both,)))
        short = Jwt(algorithms=("HS256",), secret="x" * 31)
        self.assertIn("the secret has 31 bytes, at least 32 are needed", self.check_with(jwt=(short,)))
        lost = Jwt(algorithms=("RS256",), public_key_file="/nosuch.pem")
        self.assertIn("/nosuch.pem: No such file or directory", self.check_with(jwt=(lost,)))
        remote = Jwt(algorithms=("RS256",), jwks_url="https://example.org/keys")
        self.assertEqual(problems(Config(auth=Auth(jwt=(remote,)))), [])

    def test_user_hashes_and_patterns_are_validated(self):
        message = self.check_with(static=(StaticUser(name="ann", password_scrypt="hunter2"),))
        self.assertIn("auth.static, user 'ann': expected scrypt$N$r$p$salt$hash", message)
        self.assertNotIn("hunter2", message)
        self.assertIn(
            "the segment ** is not the last", self.check_with(anonymous=Anonymous(permissions=Permit(call=("**.a",))))
        )

    def test_urls_are_validated(self):
        self.assertIn("expected an http:// or https:// URL", self.check_with(http=(CallOut(url="ftp://a"),)))


class OtherTests(SynchronousTestCase):
    def test_queue_rules_are_validated(self):
        config = Config(
            queues=(QueueRule(pattern="a.**.b"), QueueRule(pattern="$inbox", lease_s=10, lease_s_max=5)),
            pushes=(PushRule(pattern="\0"),),
        )
        reported = [line.partition(":")[0] for line in problems(config)]
        self.assertEqual(reported, ["queues[1].lease_s", "pushes[0].pattern", "queues[0].pattern"])

    def test_channel_rule_patterns_are_validated(self):
        self.assertEqual(
            problems(Config(channels=(ChannelRule(pattern="a.*"), ChannelRule(pattern="**.a")))),
            ["channels[1].pattern: in '**.a' the segment ** is not the last"],
        )

    def test_password_in_webhook_url_is_accepted(self):
        webhook = Webhook(name="a", url="https://me:hidden@example.org/", secret="s" * 32)
        self.assertEqual(problems(Config(webhooks=(webhook,))), [])

    def test_malformed_webhook_url_is_refused_without_its_password(self):
        """The error must not repeat the password, because it is logged."""
        for url in ("https://me:hidden/x@example.org/", "ftp://me:hidden@example.org/", "https://me:hidden@a b/"):
            (problem,) = problems(Config(webhooks=(Webhook(name="a", url=url, secret="s" * 32),)))
            self.assertIn("webhooks[0].url: ", problem)
            self.assertNotIn("hidden", problem)

    def test_redis_requirements_are_checked(self):
        rules = (ChannelRule(pattern="a", history=ChannelHistory(kind="redis")),)
        wrong = Redis(address="memcached://localhost", username="x", sentinels=("foo",))
        reported = [line.partition(": ")[0] for line in problems(Config(redis=wrong, channels=rules))]
        self.assertEqual(reported, ["redis.password", "redis.address", "redis.sentinels[0]"])
        self.assertEqual(problems(Config(redis=Redis(), channels=rules)), [])
        (problem,) = problems(Config(channels=rules))
        self.assertIn("needs the section redis", problem)

    def test_port_conflict_is_found_without_dual_stack(self):
        self.patch(listeners, "_is_dual_stack", lambda: False)
        addresses = ("tcp6:8000", "tcp:8000", "tcp:8000:interface=127.0.0.1")
        config = Config(listeners=tuple(Listener(address=address, protocols=("relay",)) for address in addresses))
        (problem,) = [line for line in problems(config) if "conflict" in line]
        self.assertIn("listeners[1] conflict: one of them binds all interfaces", problem)

    def test_conflicting_bounds_name_both_settings(self):
        config = Config(
            timing=Timing(heartbeat_s=1, heartbeat_s_min=2, resume_bytes_max=10, resume_ack_bytes=20),
            limits=Limits(deadline_s_default=700, metadata_bytes_max=2_000_000),
        )
        self.assertEqual(
            problems(config),
            [
                "timing.heartbeat_s_min: 2 is more than timing.heartbeat_s, which is 1",
                "timing.resume_ack_bytes: 20 is more than timing.resume_bytes_max, which is 10",
                "limits.deadline_s_default: 700 is more than limits.deadline_s_max, which is 600.0",
                "limits.metadata_bytes_max: 2000000 is more than limits.frame_bytes_max, which is 1048576",
            ],
        )

    def test_unknown_reactor_is_rejected(self):
        self.assertEqual(problems(Config(reactor="epol")), ["reactor: there is no reactor 'epol'; did you mean epoll?"])
        self.assertEqual([problems(Config(reactor=name)) for name in ("auto", "uv", "epoll", "select")], [[]] * 4)

    def test_plugin_references_are_validated(self):
        self.assertEqual(problems(Config(handlers=Handlers(plugins=("a.b:c",)))), [])
        self.assertEqual(
            problems(Config(handlers=Handlers(plugins=("a.b.c",)))),
            ["handlers.plugins[0]: expected module:attribute, got 'a.b.c'"],
        )

    def test_all_problems_are_reported_together(self):
        config = Config(
            listeners=(Listener(address="tcp:x"), Listener(address="tcp:80")),
            channels=(ChannelRule(pattern="**.a"),),
            auth=Auth(order=("x",)),
        )
        self.assertEqual(len(problems(config)), 3)
