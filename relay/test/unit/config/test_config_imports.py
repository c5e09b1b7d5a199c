"""Tests that ``relay config import`` prints a configuration equivalent to the original."""

from __future__ import annotations

import json
from pathlib import Path

from relay.bridges.brokers.to_broker import RecordExporter
from relay.cli import config_check
from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader import load as config_load
from relay.config.loader.parsers import parse_yaml
from relay.config.loader.retired import retired_notes
from relay.core.auth.passwords import generate_password
from relay.dialects.wamp.uris import uris_of_node
from relay.errors import ConfigError
from relay.node.checks.config import problems
from relay.test.support.fixtures.crossbar import endpoint, role, rule
from relay.test.support.scenarios.config_commands import CommandCase
from relay.wire import kinds
from relay.wire.message import Message

CABLE = """
clusterSize: 1
httpPort: 2888
pprof: true
auth: {method: METHOD, secret: a-secret-of-thirty-two-bytes-or-more}
redis: {enabled: true, db: 2, addresses: ["10.0.0.5:6379"], password: hidden}
kafka: {enabled: true, brokers: ["10.0.0.6:9092"]}
messageRoute:
  0: {enabled: true, resendType: user, kafkaTopic: chat}
  1: {enabled: false, resendType: all}
listeners:
  - {network: tcp, port: 2883, queueSize: 1024, autoStart: true}
  - {network: ws, autoStart: true}
  - {network: udp, autoStart: true}
"""
CABLE_README = """
logLevel: warn
initSize: 2
listeners: [{network: tcp, port: 2883, autoStart: true, tls: {certFile: "", keyFile: ""}}]
redis: {address: "cache:6380"}
kafka: {brokers: ["log:9092"], userUpTopic: uu, userDownTopic: ud, groupUpTopic: gu, groupDownTopic: gd}
"""
TELEPORT = """
old: {listen_address: "0.0.0.0:9090"}
new: {network: kcp, local_ip: 127.0.0.1, listen_port: 9091}
local: {network: unixpacket, listen_address: /run/a.sock}
client: {listen_port: 0, redial_times: 3}
"""
DUE = """
mode = "debug"
[packet]
byteOrder = "little"
seqBytes = 0
[network.ws.server]
addr = "127.0.0.1:3554"
heartbeatInterval = "1m30s"
heartbeatMechanism = "tick"
[network.kcp.server]
maxConnNum = 10
[locate.redis]
password = "hidden"
"""
MAJULA = """
node_id: n1
token: hidden
signaling_server: {enabled: true, url: "ws://localhost:8080/ws"}
majula_servers: [{port: 18080}]
channels:
  - type: server
    listen_addr: 127.0.0.1:29090
    tcp: {frame_size: 2048, inactive_seconds: 20, send_queue_size: 1000, ip_whitelist: [1.2.3.4, "10.1."]}
  - {type: server, protocol: kcp, listen_addr: ":30090", kcp: {frame_size: 4096}}
  - {type: server, listen_addr: "[::1]:29091"}
  - {type: client, remote_addr: "10.0.0.2:29090", peer_id: n2}
  - {type: client, protocol: kcp, remote_addr: "10.0.0.3:30090"}
raft: [{group: g, peers: [n1, n2], dbpath: ./db}]
"""
SIGNALING = """
network: {http_port: 9080, udp_port: 9081, host: 0.0.0.0}
node_management: {offline_timeout: 600s, max_nodes: 50}
advanced: {enable_debug: true}
"""


class ImportTests(CommandCase):
    def imported(self, server: str, name: str, text: str, *options: str) -> tuple[Config, str]:
        """Import ``text``, and return the validated configuration and its comments."""
        directory = Path(self.mktemp())
        directory.mkdir()
        (directory / name).write_text(text, "utf-8")

        result = self.run_import(server, str(directory / name), *options)

        (directory / "relay.yaml").write_text(result.output, "utf-8")
        config = config_load.read(str(directory / "relay.yaml"), {})
        self.assertEqual(problems(config), [])
        return config, "\n".join(line for line in result.output.splitlines() if line.startswith("#"))

    def test_cable_configuration_is_converted(self) -> None:
        config, notes = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "redis"))
        addresses = ["tcp:2883", "tcp:1881", "udp:0.0.0.0:1885", "tcp:2888", "tcp:1887"]
        self.assertEqual([listener.address for listener in config.listeners], addresses)
        self.assertEqual([(rule.kind, rule.to) for rule in config.listeners[0].cable.kinds], [(0, "user"), (1, "none")])
        assert config.redis is not None and config.redis.users is not None
        self.assertEqual((config.redis.database, config.redis.users.auth_prefix), (2, "cable-user-auth:"))
        for key in ("pprof", "listeners.0.queueSize"):
            self.assertIn(f"# {key}: ", notes)
        self.assertNotIn("hidden", notes)

    def test_cable_logins_are_no_weaker_than_original(self) -> None:
        """Anonymous clients are accepted only where Cable checked no user; an unsupported method admits nobody."""
        for method, issuers in (("pass", 0), ("jwt", 1), ("static", 0), ("remote", 0)):
            allows_anonymous = method in ("pass", "static")
            config, notes = self.imported("cable", "config.yaml", CABLE.replace("METHOD", method))
            public = [listener.anonymous is not None for listener in config.listeners]
            self.assertEqual((public, len(config.auth.jwt)), ([allows_anonymous] * 3 + [False] * 2, issuers))
            self.assertFalse(config.auth.anonymous.enabled)
            self.assertEqual(bool(config.listeners[0].cable.shared_password), method == "static")
            self.assertEqual("no client can log in" in notes, method == "remote")
            self.assertEqual(bool(self.import_error), method == "remote")

    def test_cable_clients_may_do_only_what_the_routes_need(self) -> None:
        """This holds for each way of logging in, and the API's ports route no messages from clients."""
        expected = Permit(push=("**",), publish=("cable-copies.0",))
        for method, permit_of in (
            ("pass", lambda config: config.listeners[0].anonymous.permissions),
            ("jwt", lambda config: config.auth.jwt[0].permissions),
            ("redis", lambda config: config.redis.users.permissions),
        ):
            config, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", method))
            self.assertEqual(permit_of(config), expected)
            self.assertEqual(
                [[rule.to for rule in listener.cable.kinds] for listener in config.listeners[-2:]], [["none"]] * 2
            )

    def test_cable_omissions_open_nothing(self) -> None:
        """An empty ``messageRoute`` drops every message, and a missing login method admits nobody."""
        listeners = "listeners: [{network: tcp, autoStart: true}]\n"
        config, _ = self.imported("cable", "config.yaml", listeners + "auth: {method: pass}\nmessageRoute: {}")
        first = config.listeners[0]
        self.assertEqual(([rule.to for rule in first.cable.kinds], first.anonymous.permissions), (["none"], Permit()))

        config, _ = self.imported("cable", "config.yaml", listeners + "messageRoute: {0: {enabled: true}}")
        self.assertEqual((config.listeners[0].anonymous, config.auth.anonymous.enabled), (None, False))

    def test_cable_listener_without_auto_start_is_on_standby(self) -> None:
        """Its port stays closed, and its certificate need not exist."""
        stopped = "  - {network: tls, tls: {certFile: cert.pem, keyFile: key.pem}}\n"
        config, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "pass") + stopped)
        self.assertNotIn("tcp:1884", [listener.address for listener in config.listeners])
        self.assertEqual([listener.address for listener in config.standby_listeners], ["tcp:1884"])

    def test_cable_redis_cluster_keeps_all_addresses(self) -> None:
        """Cable ignores the database number in that case."""
        text = CABLE.replace('"10.0.0.5:6379"', '"[fd00::5]:6379", "10.0.0.7:6379"').replace("METHOD", "pass")
        redis = self.imported("cable", "config.yaml", text)[0].redis
        self.assertEqual((redis.address, redis.seeds, redis.database), ("tcp:fd00\\:\\:5:6379", ("10.0.0.7:6379",), 0))

    def test_cable_kafka_records_have_cables_headers(self) -> None:
        """Metadata cannot override the sender's header."""
        config, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "pass"))
        (bridge,) = config.bridges
        (copy,) = config.listeners[0].cable.copies
        exporter = RecordExporter(bridge.sinks[0], bridge, 0, None)

        metadata = {kinds.METADATA: {"toUser": "bob", "fromUser": "forged"}}
        event = Message(kinds.EVENT, copy.channel, b"hi", kinds.TEXT, 0, 0, metadata | {kinds.FROM_USER: "ann"})
        record = exporter.convert_publication("default", event)
        self.assertEqual((bridge.servers, record.topic, record.value), (("10.0.0.6:9092",), "chat", b"hi"))
        self.assertLessEqual({"messageKind": "\0", "toUser": "bob", "fromUser": "ann"}.items(), record.headers.items())

        event.fields = metadata
        self.assertNotIn("fromUser", exporter.convert_publication("default", event).headers)

    def test_cable_readme_format_is_converted(self) -> None:
        """Messages go where their properties say, and Redis and Kafka are used without an ``enabled`` setting."""
        config, _ = self.imported("cable", "config.yaml", CABLE_README)
        options = config.listeners[0].cable
        (bridge,) = config.bridges
        self.assertEqual((options.kinds, [rule.kind for rule in options.copies]), ((), [1, 2]))
        self.assertEqual((config.redis.address, config.log.level), ("tcp:cache:6380", "warn"))
        self.assertEqual([rule.topic for rule in (*bridge.sinks, *bridge.sources)], ["uu", "gu", "ud", "gd"])
        self.assertIsNotNone(config.mesh)

    def test_teleport_servers_become_listeners(self) -> None:
        config, notes = self.imported("teleport", "config.yaml", TELEPORT)
        self.assertEqual(
            [(listener.address, listener.transport) for listener in config.listeners],
            [("tcp:9090", "stream"), ("udp:127.0.0.1:9091", "kcp"), ("unixpacket:/run/a.sock", "stream")],
        )
        self.assertIn("# client.redial_times: ", notes)
        self.assertEqual(
            {listener.anonymous.permissions for listener in config.listeners}, {Permit(call=("**",), push=("**",))}
        )

    def test_due_servers_on_one_port_share_a_listener(self) -> None:
        """TCP and WebSocket have the same port in due's sample configuration."""
        text = '[network.tcp.server]\naddr = ":3553"\n[network.ws.server]\naddr = ":3553"\n'
        (listener,) = self.imported("due", "etc.toml", text)[0].listeners
        self.assertEqual((listener.address, listener.protocols), ("tcp:3553", ("due", "websocket")))

    def test_cable_cluster_becomes_mesh(self) -> None:
        text = CABLE.replace("clusterSize: 1", "clusterSize: 3").replace("enabled: true, db", "enabled: false, db")
        self.assertIsNotNone(self.imported("cable", "config.yaml", text)[0].mesh)

    def test_cable_mesh_is_said_to_replicate_nothing(self) -> None:
        _, notes = self.imported("cable", "config.yaml", CABLE_README)
        self.assertRegex(notes, "# initSize: .* no replication; for those, import again with --raft")

    def test_cable_notes_name_no_key_that_the_file_lacks(self) -> None:
        _, notes = self.imported("cable", "config.yaml", CABLE_README)
        for key in ("clusterSize", "httpPort", "grpcPort", "auth.method"):
            self.assertNotIn(key, notes)

    def test_cable_notes_name_the_ports_that_the_file_does_not(self) -> None:
        _, notes = self.imported("cable", "config.yaml", CABLE_README)
        for port in (1888, 1887, 4567):
            self.assertRegex(notes, f"tcp:{port},? on all interfaces")

    def test_cable_cluster_becomes_raft_cluster_on_request(self) -> None:
        config, _ = self.imported("cable", "config.yaml", CABLE_README + "nodeId: 2", "--raft")
        cluster = config.cluster
        self.assertEqual((cluster.node, cluster.size, cluster.find, config.mesh), (2, 2, ("multicast",), None))

    def test_cable_broker_id_is_the_node_number(self) -> None:
        config, notes = self.imported("cable", "config.yaml", CABLE_README + "brokerID: 2", "--raft")
        self.assertEqual(config.cluster.node, 2)
        self.assertNotIn("brokerID", notes)

    def test_cable_node_id_beyond_the_size_is_reported(self) -> None:
        config, notes = self.imported("cable", "config.yaml", CABLE_README + "nodeId: 10001", "--raft")
        self.assertEqual(config.cluster.node, 1)
        self.assertIn("# nodeId: this file describes node 1", notes)

    def test_raft_needs_a_cluster_to_convert(self) -> None:
        for server, name, text, expected in (
            ("cable", "a.yaml", CABLE, "describes a single node"),
            ("due", "a.toml", DUE, "no cluster size"),
            ("mosquitto", "a.conf", "", "no cluster size"),
        ):
            self.assertIn(expected, str(self.assertRaises(ConfigError, self.imported, server, name, text, "--raft")))

    def test_due_servers_become_listeners(self) -> None:
        config, notes = self.imported("due", "etc.toml", DUE)
        web, kcp = config.listeners
        self.assertEqual((web.address, kcp.address), ("tcp:3554:interface=127.0.0.1", "udp:0.0.0.0:3553"))
        self.assertEqual((web.due.heartbeat, web.due.heartbeat_s, kcp.due.heartbeat_s), ("tick", 90, 10))
        self.assertEqual((kcp.due.byte_order, kcp.due.seq_bytes, config.limits.connections_max), ("little", 0, 5010))
        self.assertEqual(("# mode: " in notes, "# locate: " in notes, "hidden" in notes), (True, True, False))

    def test_majula_channels_become_listeners_and_peers(self) -> None:
        config, notes = self.imported("majula", "node.yaml", MAJULA)
        addresses = ["tcp:29090:interface=127.0.0.1", "udp:0.0.0.0:30090", r"tcp6:29091:interface=\:\:1", "tcp:18080"]
        self.assertEqual([listener.address for listener in config.listeners], addresses)
        self.assertEqual(config.listeners[0].allow, ("1.2.3.4/32", "10.1.0.0/16"))

        majula = config.majula
        self.assertEqual(majula.peers, ("tcp://10.0.0.2:29090", "kcp://10.0.0.3:30090"))
        self.assertEqual((majula.node, majula.token, majula.fragment_bytes), ("n1", "hidden", 2048))
        self.assertEqual((majula.idle_timeout_s, config.auth.anonymous.enabled), (20, False))
        for key in ("raft", "signaling_server", "majula_servers", "channels.0.tcp.send_queue_size"):
            self.assertIn(f"# {key}: ", notes)
        self.assertNotIn("hidden", notes)

    def test_majula_signaling_gets_both_ports(self) -> None:
        config, notes = self.imported("majula", "signaling.yaml", SIGNALING)
        web, datagrams = config.listeners
        self.assertEqual((web.address, datagrams.address), ("tcp:9080", "udp:0.0.0.0:9081"))
        self.assertEqual((web.majula_signaling.nodes_max, web.majula_signaling.offline_s), (50, 600))
        self.assertIn("# advanced.enable_debug: ", notes)

    def test_unquoted_secret_keeps_its_spelling(self) -> None:
        for token in ("0123", "1.50", "true", "no", "12:30", "0x1F", "2024-13-45"):
            config, _ = self.imported("majula", "node.yaml", MAJULA.replace("hidden", token))
            self.assertEqual(config.majula.token, token)

    def test_go_yaml_syntax_is_accepted(self) -> None:
        text = "listeners: [{<<: {network: tcp}, port: 0x1000, autoStart: y}]\n---\nignored: true"
        config, _ = self.imported("cable", "cable.conf", text)
        self.assertEqual(config.listeners[0].address, "tcp:4096")

    def test_cable_empty_routes_do_not_select_the_open_earlier_format(self) -> None:
        text = "listeners: [{network: tcp, autoStart: true}]\nmessageRoute: {}"
        config, _ = self.imported("cable", "config.yaml", text)
        self.assertIsNone(config.listeners[0].anonymous)

    def test_teleport_ini_file_is_converted(self) -> None:
        text = 'network = "udp6"\n  listen_port = 9090 ; public\n[client]\nlisten_port = 0'
        config, _ = self.imported("teleport", "peer.ini", text)
        self.assertEqual([listener.address for listener in config.listeners], ["udp:[::]:9090"])

    def test_due_origins_that_match_nothing_close_the_listener(self) -> None:
        for origins in ("[]", '["https://*.example.com"]'):
            config, _ = self.imported("due", "etc.toml", f"[network.ws.server]\norigins = {origins}")
            self.assertEqual(config.listeners[0].deny, ("0.0.0.0/0", "::/0"))

    def test_due_durations_are_accepted(self) -> None:
        for text, seconds in (("5S", 5), ("0.5d1s", 43_201), ("-1s", 10), ("0s", 86_400)):
            config, _ = self.imported("due", "etc.toml", DUE.replace("1m30s", text))
            self.assertEqual(config.listeners[0].due.heartbeat_s, seconds)

    def test_due_byte_order_ignores_case(self) -> None:
        config, _ = self.imported("due", "etc.toml", DUE.replace("little", "Little"))
        self.assertEqual(config.listeners[0].due.byte_order, "little")

    def test_due_ipv6_address_is_converted(self) -> None:
        config, _ = self.imported("due", "etc.toml", DUE.replace("127.0.0.1", "[::1]"))
        self.assertEqual(config.listeners[0].address, r"tcp6:3554:interface=\:\:1")

    def test_differing_default_is_named_once_with_both_values(self) -> None:
        for server, name, text in (
            ("Cable", "a.yaml", CABLE),
            ("due", "a.toml", DUE),
            ("Majula", "a.yaml", MAJULA),
            ("Teleport", "a.yaml", TELEPORT),
            ("Mosquitto", "a.conf", ""),
            ("Centrifugo", "a.json", '{"client": {"insecure": true}}'),
        ):
            _, notes = self.imported(server.lower(), name, text)
            self.assertIn(f"per_address_max: relay's default of 1000 applies; {server}'s default is no limit", notes)
            self.assertEqual(notes.count("per_address_max"), 1)
            self.assertEqual(notes.count("relay's default of"), notes.count(f"{server}'s default is"))

    def test_teleport_session_age_fails_the_import_if_it_is_a_limit(self) -> None:
        for age, is_limit in (("1h", True), ("0s", False), ("-1s", False)):
            self.imported("teleport", "a.yaml", f"listen_port: 9090\ndefault_session_age: {age}")
            self.assertEqual("default_session_age" in self.import_error, is_limit)

    def test_converted_setting_gets_no_note_about_defaults(self) -> None:
        _, notes = self.imported("mosquitto", "a.conf", "persistent_client_expiration 14d")
        self.assertNotIn("mqtt.session_s_max", notes)
        _, notes = self.imported("mosquitto", "a.conf", "")
        self.assertIn("mqtt.session_s_max: relay's default of", notes)

    def test_settings_come_first_and_few_comments_follow(self) -> None:
        settings, comments = self.run_import("mosquitto", self.file("")).output.split("\n\n")
        self.assertNotIn("#", settings)
        self.assertLess(len(comments.splitlines()), 10)

    def test_errors_name_file_and_setting(self) -> None:
        for server, name, text, pattern in (
            ("due", "a.yaml", CABLE, "is this the configuration of a gate of due"),
            ("cable", "a.toml", DUE, "is this the configuration of Cable"),
            ("due", "a.toml", DUE.replace("1m30s", "soon"), "a.toml: network.ws.server.heartbeatInterval: expected"),
            ("due", "a.toml", DUE.replace("seqBytes = 0", "seqBytes = 3"), "seq_bytes"),
            ("cable", "a.yaml", CABLE.replace("2888", "many"), "a.yaml: httpPort"),
            ("majula", "a.yaml", CABLE, "is this the configuration of Majula"),
            ("majula", "a.yaml", MAJULA.replace(":29090", ""), "channels.0.listen_addr: expected HOST:PORT"),
            ("majula", "a.yaml", MAJULA.replace("1.2.3.4", "home"), "ip_whitelist: expected addresses"),
        ):
            with self.assertRaisesRegex(ConfigError, pattern):
                self.imported(server, name, text)


class OriginalAccessTests(CommandCase):
    """An import writes each setting whose default would give the original's clients other access than they had."""

    def imported(self, server, name, text):
        self.output = self.run_import(server, self.file(text, name)).output
        self.assertEqual(self.import_error, "")
        return config_load.read(self.file(self.output), {})

    def centrifugo(self, **client):
        return self.imported("centrifugo", "a.json", json.dumps({"client": client}))

    def crossbar(self):
        auth = {
            "anonymous": {"type": "static", "role": "staff"},
            "ticket": {"type": "dynamic", "authenticator": "app.check"},
            "wampcra": {"type": "static", "users": {"ann": {"secret": "secret", "role": "staff"}}},
        }
        router = {
            "type": "router",
            "realms": [{"name": "shop", "roles": [role("staff", rule("sale.100%", "exact", "call"))]}],
            "transports": [
                {"type": "websocket", "endpoint": endpoint(8080), "auth": auth},
                {"type": "web", "endpoint": endpoint(8081), "paths": {}},
            ],
            "components": [{"type": "class", "classname": "shop.Backend", "realm": "shop", "role": "staff"}],
        }
        return self.imported("crossbar", "a.json", json.dumps({"version": 2, "workers": [router]}))

    def mosquitto(self):
        passwords = self.file(f"ann:{generate_password()[1].line()}", "passwords")
        return self.imported("mosquitto", "a.conf", f"listener 1883\nallow_anonymous true\npassword_file {passwords}")

    def test_cable_tokens_need_no_expiry(self):
        (issuer,) = self.imported("cable", "a.yaml", CABLE.replace("METHOD", "jwt")).auth.jwt
        self.assertFalse(issuer.require_expiry)

    def test_centrifugo_tokens_need_no_expiry_and_may_have_any_audience(self):
        key = {"hmac_secret_key": "s" * 32}
        config = self.centrifugo(token=key, subscription_token={"enabled": True, **key})
        options = [(issuer.require_expiry, issuer.allow_any_audience) for issuer in config.auth.jwt]
        self.assertEqual(options, [(False, True)] * 2)

    def test_centrifugo_key_set_gets_a_note_about_withdrawn_keys(self):
        self.centrifugo(token={"jwks_public_endpoint": "https://id.example.org/keys"})
        self.assertIn("# client.token.jwks_public_endpoint: a session needs a new token", self.output)

    def test_crossbar_uris_are_escaped_also_in_rules(self):
        config = self.crossbar()
        self.assertEqual([listener.wamp.uris for listener in config.listeners], ["escaped"] * 3)
        self.assertEqual(uris_of_node(config), "escaped")

    def test_crossbar_guests_and_roles_have_the_permissions_of_their_rules(self):
        config = self.crossbar()
        expected = Permit(call=("sale.100%25",), history=())
        self.assertEqual(config.listeners[0].anonymous.permissions, expected)
        self.assertEqual(config.auth.procedures.find_role("staff", "shop").permissions, expected)

    def test_mosquitto_clients_without_an_acl_may_use_all_topics_and_nothing_else(self):
        config = self.mosquitto()
        expected = Permit(publish=("**",), subscribe=("**", "$SYS", "$SYS.**"))
        self.assertEqual(config.listeners[0].anonymous.permissions, expected)
        self.assertEqual(config.auth.static[0].permissions, expected)

    def test_no_retired_setting_is_written(self):
        for run_import in (
            self.crossbar,
            self.mosquitto,
            lambda: self.centrifugo(token={"jwks_public_endpoint": "https://id.example.org/keys"}),
            lambda: self.imported("cable", "a.yaml", CABLE.replace("METHOD", "jwt")),
            lambda: self.imported("due", "a.toml", DUE),
            lambda: self.imported("majula", "a.yaml", MAJULA),
            lambda: self.imported("teleport", "a.yaml", TELEPORT),
        ):
            run_import()
            self.assertEqual(list(retired_notes(parse_yaml(self.output))), [])


class RefusedResultTests(CommandCase):
    def test_result_that_a_node_would_refuse_is_not_printed(self):
        for server, original in (
            ("mosquitto", "listener 1883\nlistener 1883\nallow_anonymous true"),
            ("majula", MAJULA.replace("ws://localhost:8080/ws", "localhost")),
            ("teleport", "server: {listen_port: 90000}"),
        ):
            result = self.run_command("import", server, self.file(original))
            self.assertIn("a node would refuse the result", str(result.exception))
            self.assertEqual(result.output, "")

    def test_certificate_may_be_on_another_machine(self):
        original = "listener 8883\nallow_anonymous true\ncertfile /missing/cert.pem\nkeyfile /missing/key.pem"
        result = self.run_command("import", "mosquitto", self.file(original))
        self.assertIsNone(result.exception)

    def test_result_that_is_too_large_to_read_is_not_printed(self):
        self.patch(config_check, "FILE_BYTES_MAX", 100)
        result = self.run_command("import", "mosquitto", self.file(""))
        self.assertIn("a node reads at most 100", str(result.exception))
