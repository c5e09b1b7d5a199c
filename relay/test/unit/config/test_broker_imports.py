"""Tests that imported Mosquitto and Centrifugo configurations are valid and allow no more than the originals."""

from __future__ import annotations

import contextlib
import json
from pathlib import Path

from relay.admin.auth import hash_of
from relay.compat.centrifuge import http_transports
from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader.load import load
from relay.core.auth.passwords import parse
from relay.core.permissions import Permissions
from relay.core.system_topics import SystemTopics
from relay.errors import ConfigError, Denied
from relay.http.site import Site
from relay.node.checks.config import problems
from relay.test.support.fixtures.core import Core
from relay.test.support.fixtures.listener import ListenerHarness, request_head
from relay.test.support.fixtures.payloads import Socket
from relay.test.support.samples import due_frames
from relay.test.support.scenarios.config_commands import CommandCase
from relay.wire import kinds

# Written by mosquitto_passwd 2.0.11. Both passwords are "secret".
SHA512 = "$6$ce4v+ODklujizITr$CLmrpgEFzX/42vsCD0Vb7/UxHOFqqccuXdHDsH4UbacTO4Zu7nZN+nzYDTSaDKWTpn3uKfPBFdwhdPEHoOzRLA=="
PBKDF2 = (
    "$7$101$dPNjRbNHU9koWA4L$E8xzwoxcIagam6RWCGozIpoNVm/TcZyU20BcELCO+NEmpG1Q3pXdPVxzyMkgWObJV1IunUwh1/edtCQRxjxU9A=="
)
PASSWORDS = f"ann:{SHA512}\r\n# comment\nb.b:{PBKDF2}\nplain:hunter2\n"
SECURED = "listener 1883\npassword_file passwords\nacl_file acl\n"
SECRET = "s" * 32


def harness_for(listener, **options):
    return ListenerHarness(*listener.protocols, websocket=listener.websocket, centrifuge=listener.centrifuge, **options)


def accepted_upgrades(listener):
    """Return the kinds of WebSocket that ``listener`` accepts."""
    harness = harness_for(listener)
    accepted = []
    for name, path, subprotocol in (
        ("binary", "/ws", kinds.SUBPROTOCOL_BINARY),
        ("json", "/ws", kinds.SUBPROTOCOL_JSON),
        ("bare", "/ws", ""),
        ("mqtt", "/", "mqtt"),
        ("websocket", "/connection/websocket", ""),
        ("uni", "/connection/uni_websocket", ""),
    ):
        transport = harness.connect()
        transport.feed(request_head(path, subprotocol))
        harness.turn()
        if transport.take().startswith(b"HTTP/1.1 101"):
            accepted.append(name)
    return accepted


class ImportCase(CommandCase):
    def convert(self, server, files):
        """Import the first of ``files``, and return the checked configuration and its comments."""
        directory = Path(self.mktemp())
        for name, text in files.items():
            (directory / name).parent.mkdir(parents=True, exist_ok=True)
            (directory / name).write_text(text, "utf-8")

        path = directory.absolute() / next(iter(files))
        # Importers look in the working directory first, where other tests may have left files.
        with contextlib.chdir(directory.parent):
            result = self.run_import(server, str(path))

        config = load(self.file(result.output), {})
        self.assertEqual(problems(config), [])
        return config, "\n".join(line for line in result.output.splitlines() if line.startswith("#"))


class MosquittoTests(ImportCase):
    def mosquitto(self, text, acl="", **files):
        return self.convert("mosquitto", {"mosquitto.conf": text, "passwords": PASSWORDS, "acl": acl, **files})

    def test_passwords_keep_working(self):
        config, notes = self.mosquitto("listener 1883\npassword_file passwords\nlog_dest stdout")
        self.assertEqual([user.name for user in config.auth.static], ["ann", "b.b"])
        for user in config.auth.static:
            self.assertEqual(
                [parse(user.password_scrypt).verify(password) for password in ("secret", "x")], [True, False]
            )
        self.assertIsNone(config.listeners[0].anonymous)
        self.assertIn("passwords:4: not a valid user", notes)
        self.assertIn("log_dest is not converted", notes)
        self.assertNotIn("hunter2", notes)

    def test_only_a_listener_without_an_address_gets_a_note_on_ipv6(self):
        self.assertIn("IPv6", self.mosquitto("listener 1883\npassword_file passwords")[1])
        self.assertNotIn("IPv6", self.mosquitto("listener 1883 127.0.0.1\npassword_file passwords")[1])

    def test_persistence_is_not_reported_as_lost(self):
        self.assertNotIn("is not converted", self.mosquitto("persistence true")[1])

    def test_empty_file_is_local_and_anonymous(self):
        (listener,) = self.mosquitto("")[0].listeners
        self.assertEqual((listener.address, listener.anonymous.access), ("tcp:1883:interface=127.0.0.1", "public"))

    def test_acl_becomes_permissions(self):
        acl = "topic read news/+\nuser ann\ntopic a b\npattern write dev/%u/#\npattern read ids/%c\n"
        self.assertRaises(ConfigError, self.mosquitto, SECURED, acl)

        config, notes = self.mosquitto(SECURED + "allow_anonymous true", acl.replace("a b", "read a b"))
        ann, bob = (user.permissions for user in config.auth.static)
        self.assertEqual(config.listeners[0].anonymous.permissions, Permit(subscribe=("news.*",)))
        self.assertEqual(ann, Permit(publish=("dev.ann.**", "dev.ann"), subscribe=("a b",)))
        self.assertEqual(bob, Permit(publish=("dev.b%2Eb.**", "dev.b%2Eb")))
        self.assertIn("acl:5: this rule is not granted", notes)

    def test_deny_excepts_only_its_topics(self):
        for acl, expected in (
            ("user ann\ntopic a/#\ntopic b/+\ntopic deny a/x", {"a", "a.ann", "a.ann.x", "b.*"}),
            ("user ann\ntopic a\ntopic deny a/#", set()),
            ("user ann\ntopic deny +/ann\npattern a/%u", set()),
            ("pattern deny a/%c\npattern a/%u/x", set()),
            ("pattern deny a\nuser ann\ntopic a", {"a"}),
            ("user ann\ntopic {user}", set()),
        ):
            permissions = Permissions(self.mosquitto(SECURED, acl)[0].auth.static[0].permissions, "ann")
            names = ("a", "a.x", "a.*", "a.ann", "a.ann.x", "b.*", "ann")
            for action in ("publish", "subscribe"):
                self.assertEqual({name for name in names if permissions.allows(action, name)}, expected, acl)

    def test_comment_may_follow_a_value(self):
        config, _ = self.mosquitto("listener 1883 # all\nallow_anonymous true # test\nmax_connections -1 # no limit")
        (listener,) = config.listeners
        self.assertEqual((listener.address, listener.anonymous.access), ("tcp:1883", "public"))

    def test_comment_may_have_another_encoding(self):
        path = Path(self.mktemp())
        path.write_bytes(b"# K\xfcche\nlistener 1884\nallow_anonymous true")
        self.assertIn("tcp:1884", self.run_import("mosquitto", str(path)).output)

    def test_defaults_are_mentioned(self):
        _, notes = self.mosquitto("listener 1883\nallow_anonymous true\nmax_connections 5")
        self.assertIn("limits.sessions_per_user_max: relay's default", notes)
        self.assertNotIn("limits.connections_max", notes)

    def test_client_id_is_known_if_it_is_the_user_name(self):
        config, _ = self.mosquitto(SECURED + "use_username_as_clientid true", "pattern write a/%c")
        self.assertEqual(config.auth.static[0].permissions.publish, ("a.ann",))

    def test_per_listener_settings_in_included_files(self):
        files = {"d/a.conf": "listener 1884 127.0.0.1\nprotocol websockets\nallow_anonymous true", "d/B.conf": SECURED}
        config, _ = self.mosquitto("per_listener_settings true\ninclude_dir d", "pattern read a", **files)
        local, public = config.listeners
        self.assertEqual((local.protocols, local.anonymous.names), (("mqtt", "websocket"), True))
        self.assertEqual((public.anonymous, config.auth.static[0].permissions), (None, Permit(subscribe=("a",))))

    def test_user_of_one_listener_cannot_use_another(self):
        text = f"per_listener_settings true\n{SECURED}listener 1884\npassword_file other"
        config, notes = self.mosquitto(text, other=f"ann:{SHA512}")
        self.assertEqual([user.name for user in config.auth.static], ["ann"])
        self.assertIn("user b.b is left out", notes)

    def test_unknown_restriction_closes_the_listener(self):
        for line in ("plugin x.so", "mount_point a/", "require_certificate true", "bind_interface lo", "future 1"):
            config, notes = self.mosquitto(f"listener 1883\nallow_anonymous true\n{line}")
            self.assertEqual((config.listeners[0].deny, config.listeners[0].anonymous), (("0.0.0.0/0", "::/0"), None))
            self.assertIn(line.split()[0], notes)

    def test_unconverted_limit_closes_the_listener(self):
        for line in (
            "tls_version tlsv1.3",
            "ciphers X",
            "max_qos 1",
            "retain_available false",
            "max_packet_size 100",
            "allow_zero_length_clientid false",
            "future false",
            "max_future 1",
        ):
            config, notes = self.mosquitto(f"listener 1883\nallow_anonymous true\n{line}")
            self.assertTrue(config.listeners[0].deny, line)
            self.assertIn(line.split()[0], self.import_error)
            self.assertIn(line.split()[0], notes)

    def test_directives_that_restrict_nothing_leave_the_listener_open(self):
        lines = "tls_version tlsv1.2\nmax_qos 2\nretain_available true\nmax_connections -1\nmax_queued_messages 9\n"
        self.assertEqual(self.mosquitto(SECURED + lines + "require_certificate false")[0].listeners[0].deny, ())

    def test_message_size_limit_applies_to_the_payload(self):
        for size in (100, 4096, 1 << 20, 268_435_455):
            config, _ = self.mosquitto(f"{SECURED}message_size_limit {size}")
            self.assertEqual((config.listeners[0].mqtt.payload_bytes_max, config.listeners[0].deny), (size, ()))
            self.assertGreater(config.limits.frame_bytes_max, size + config.limits.metadata_bytes_max)

    def test_no_message_is_acknowledged_and_dropped_without_a_size_limit(self):
        config, _ = self.mosquitto(f"{SECURED}message_size_limit 0")
        self.assertIsNone(config.listeners[0].mqtt.payload_bytes_max)

    def test_small_packet_limit_is_kept(self):
        config, _ = self.mosquitto(f"{SECURED}max_packet_size 4096\nmessage_size_limit 2000000")
        self.assertEqual(config.limits.frame_bytes_max, 4096)

    def test_lowest_connection_limit_applies(self):
        config, _ = self.mosquitto(f"{SECURED}max_connections 9\nlistener 1884\nmax_connections 5")
        self.assertEqual(config.limits.connections_max, 5)

    def test_user_with_two_passwords_is_left_out(self):
        config, notes = self.mosquitto(SECURED, passwords=f"{PASSWORDS}ann:{PBKDF2}\nplain:{SHA512}")
        self.assertEqual([user.name for user in config.auth.static], ["b.b"])
        self.assertIn("passwords:5: ", notes)

    def test_local_clients_need_a_rule_for_statistics(self):
        def subscribe(config):
            core = Core(config, config.auth.static[0].permissions)
            session = core.connect().connection.session
            session.peer.local = True
            SystemTopics(core.hub, lambda: "1", {}).subscribe(session, True)

        subscribe(self.mosquitto(SECURED, "pattern $SYS/#")[0])
        self.assertRaises(Denied, subscribe, self.mosquitto(SECURED, "pattern #")[0])

    def test_websocket_listener_accepts_only_mqtt(self):
        (listener,) = self.mosquitto(SECURED + "protocol websockets")[0].listeners
        self.assertEqual(accepted_upgrades(listener), ["mqtt"])

    def test_acl_without_users_needs_no_passwords(self):
        self.mosquitto("listener 1883\nallow_anonymous true\nacl_file acl", "topic read news\npattern write chat/#")
        self.assertEqual(self.import_error, "")

    def test_acl_that_depends_on_users_needs_passwords(self):
        for directive, acl in (
            ("", "user ann\ntopic news"),
            ("", "pattern home/%u"),
            ("use_username_as_clientid true", "pattern home/%c"),
        ):
            self.mosquitto(f"listener 1883\nallow_anonymous true\nacl_file acl\n{directive}", acl)
            self.assertIn("the ACL's users have no passwords", self.import_error)

    def test_missing_acl_file_is_an_error(self):
        self.assertIn(":2: gone", str(self.assertRaises(ConfigError, self.mosquitto, "listener 1\nacl_file gone")))


class CentrifugoTests(ImportCase):
    def namespace(self, **options):
        client = {"token": {"hmac_secret_key": SECRET}, "allow_anonymous_connect_without_token": True}
        tree = {"client": client, "channel": {"namespaces": [{"name": "n", **options}]}}
        config, _ = self.convert("centrifugo", {"config.json": json.dumps(tree)})
        return config.auth.jwt[0].permissions, config.listeners[0].anonymous.permissions, config.channels[0]

    def test_versions_and_formats_agree(self):
        options = "name: chat, allow_subscribe_for_client: true, history_size: 9, history_ttl: 5m, force_recovery: true"
        old, notes = self.convert(
            "centrifugo",
            {
                "config.yaml": (
                    f"{{port: '9000', token_hmac_secret_key: {SECRET}, Token_Audience: a, api_key: k,"
                    f" admin_password: hunter2, allowed_origins: ['https://a'], namespaces: [{{{options}}}]}}"
                )
            },
        )
        new, _ = self.convert(
            "centrifugo",
            {
                "config.toml": (
                    f"http_server.port = 9000\nhttp_api.key = 'k'\nclient.allowed_origins = ['https://a']\n"
                    f"client.token = {{hmac_secret_key = '{SECRET}', audience = 'a'}}\n"
                    "[[channel.namespaces]]\nname = 'chat'\n"
                    "allow_subscribe_for_client = true\nhistory_size = 9\nhistory_ttl = '300s'\nforce_recovery = true"
                )
            },
        )

        self.assertEqual(old, new)
        self.assertEqual((new.auth.jwt[0].permissions.subscribe, new.auth.jwt[0].audience), (("chat.**",), "a"))
        self.assertEqual((new.listeners[0].address, new.listeners[0].anonymous), ("tcp:9000", None))
        self.assertEqual((new.api.keys[0].hash, new.channels[0].history.age_s_max), (hash_of("k"), 300))
        self.assertIn("admin_password: not converted", notes)
        self.assertNotIn("hunter2", notes)

    def test_namespace_options_become_permissions(self):
        namespace = ("n.**",)
        subscribe = {"allow_subscribe_for_client": True}
        for options, for_users, for_guests in (
            ({}, (), ()),
            ({"allow_subscribe_for_anonymous": True, "allow_publish_for_subscriber": True}, (), ()),
            (subscribe | {"allow_subscribe_for_anonymous": True}, namespace, namespace),
            (subscribe | {"allow_publish_for_client": True, "publish_proxy_enabled": True}, namespace, ()),
            (subscribe | {"subscribe_proxy_enabled": True}, (), ()),
        ):
            users, guests, _ = self.namespace(**options)
            self.assertEqual((users.subscribe, guests.subscribe), (for_users, for_guests), options)
            self.assertEqual((users.publish, guests.publish), ((), ()), options)

    def test_restrictions_survive(self):
        tree = {"internal_port": 9000, "token_hmac_secret_key": SECRET, "token_issuer_regex": "a", "tls_autocert": True}
        config, _ = self.convert("centrifugo", {"config.json": json.dumps(tree)})
        self.assertEqual(
            [(listener.http.api, len(listener.deny)) for listener in config.listeners], [(False, 2), (True, 2)]
        )
        self.assertEqual(config.auth.jwt[0].issuer, "REPLACE-ME")

    def centrifugo(self, **tree):
        return self.convert("centrifugo", {"config.json": json.dumps({"token_hmac_secret_key": SECRET} | tree)})[0]

    def test_only_the_enabled_websockets_are_accepted(self):
        self.assertEqual(
            [accepted_upgrades(listener) for listener in self.centrifugo(internal_port=9).listeners],
            [["websocket"], []],
        )
        self.assertEqual(
            accepted_upgrades(self.centrifugo(websocket_disable=True, uni_websocket=True).listeners[0]), ["uni"]
        )

    def test_only_the_enabled_http_transports_are_accepted(self):
        def statuses(listener):
            harness = harness_for(listener, site=Site(http_transports.routes(Core().hub)))
            for line in (b"HEAD /connection/sse", b"HEAD /connection/uni_sse", b"POST /emulation"):
                transport = harness.connect()
                transport.feed(line + b" HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n{")
                harness.turn()
                yield int(transport.take().split()[1])

        by_listener = [list(statuses(listener)) for listener in self.centrifugo(sse=True, internal_port=9).listeners]
        self.assertEqual(by_listener, [[200, 404, 400], [404, 404, 404]])

    def test_recoverable_history_is_not_readable(self):
        options = {"name": "n", "history_size": 5, "history_ttl": "1h", "force_recovery": True}
        for readable, key in ((False, "error"), (True, "history")):
            config = self.centrifugo(namespaces=[options | {"allow_history_for_client": readable}])
            harness = harness_for(config.listeners[0])
            core = Core(Config(channels=config.channels), config.auth.jwt[0].permissions)
            harness.listener_context.gate = core.gate

            client = Socket(harness, "/connection/websocket", "")
            client.send({"id": 1, "connect": {}})
            client.send({"id": 2, "history": {"channel": "n:a", "limit": -1}})
            core.clock.advance(0)
            self.assertEqual(client.receive()[-1].keys(), {"id", key})

    def test_unconverted_restriction_closes_the_listener(self):
        for key, value in (
            ("channel_namespace_boundary", "/"),
            ("sse_handler_prefix", "/events"),
            ("future", "x"),
            ("channel_max_length", 20),
            ("subscribe_cel", "false"),
        ):
            self.assertTrue(self.centrifugo(**{key: value}).listeners[0].deny, key)
            self.assertIn(key, self.import_error)

        usual = self.centrifugo(admin=True, log_level="info", engine="redis", redis_address="a", future=False)
        self.assertEqual((usual.listeners[0].deny, usual.auth.jwt[0].leeway_s), ((), 0))

    def test_unused_separators_and_default_paths_are_accepted(self):
        self.centrifugo(channel_user_boundary="@", rpc_namespace_boundary="/", sse_handler_prefix="/connection/sse")
        self.assertEqual(self.import_error, "")

    def test_custom_separator_of_user_channels_fails_the_import(self):
        self.centrifugo(channel_user_boundary="@", allow_user_limited_channels=True)
        self.assertIn("channel_user_boundary", self.import_error)

    def test_connection_rate_limit(self):
        self.assertEqual(self.centrifugo(client_connection_rate_limit=5).limits.accepts_per_s_max, 5)
        self.assertEqual(self.import_error, "")

    def test_alternatives_in_origins_are_expanded(self):
        (listener,) = self.centrifugo(allowed_origins=["https://{a,b}.example"]).listeners
        self.assertEqual(listener.websocket.origins, ("https://a.example", "https://b.example"))

    def test_go_yaml_syntax(self):
        text = "client_insecure: True\nfuture: False\nnamespaces: [{name: no}]\n---\n"
        config, _ = self.convert("centrifugo", {"config.yaml": text})
        self.assertEqual((config.channels[0].pattern, self.import_error), ("no.**", ""))

    def test_static_headers_may_be_a_list(self):
        http = {"static_headers": [{"key": "X-Key", "value": "k"}]}
        tree = {"client": {"proxy": {"connect": {"enabled": True, "endpoint": "http://127.0.0.1:1", "http": http}}}}
        config, _ = self.convert("centrifugo", {"config.json": json.dumps(tree)})
        (header,) = config.auth.http[0].static_headers
        self.assertEqual((header.name, header.value), ("x-key", "k"))


class DueTests(ImportCase):
    def listener(self, settings=""):
        config, _ = self.convert("due", {"etc.toml": f"[network.ws.server]\n{settings}"})
        self.assertEqual(self.import_error, "")
        return config.listeners[0]

    def accepted_origins(self, listed):
        harness = harness_for(self.listener(f"origins = {json.dumps(listed)}"))
        accepted = []
        for origin in ("https://game.example", "http://relay.example:8080", None):
            transport = harness.connect()
            transport.feed(request_head("/", "", {"Origin": origin}))
            if transport.take().startswith(b"HTTP/1.1 101"):
                accepted.append(origin)
        return accepted

    def test_only_listed_origins_are_accepted(self):
        self.assertEqual(self.accepted_origins(["https://game.example"]), ["https://game.example"])

    def test_empty_origin_matches_a_missing_header(self):
        self.assertEqual(self.accepted_origins([""]), [None])

    def test_wildcard_accepts_every_client(self):
        self.assertEqual(len(self.accepted_origins(["*"])), 3)

    def test_native_protocol_is_not_offered(self):
        transport = harness_for(self.listener()).connect()
        transport.feed(request_head("/", kinds.SUBPROTOCOL_JSON))
        self.assertNotIn(kinds.SUBPROTOCOL_JSON.encode(), transport.take())

    def test_websocket_port_rejects_plain_tcp(self):
        harness = harness_for(self.listener())
        transport = harness.connect()
        transport.feed(due_frames.HELLO)
        harness.turn()
        self.assertTrue(transport.ended)

    def test_authorize_timeout(self):
        self.assertEqual(self.listener('authorizeTimeout = "1M"').due.bind_timeout_s, 60)
