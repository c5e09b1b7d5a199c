"""Tests that ``relay config import`` prints a configuration equivalent to the original."""

from __future__ import annotations

from pathlib import Path

from relay.bridges.brokers.to_broker import RecordExporter
from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader import load as config_load
from relay.errors import ConfigError
from relay.node.checks.config import problems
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


class Imports(CommandCase):
    """Of each server."""

    def imported(self, server: str, name: str, text: str) -> tuple[Config, str]:
        """The configuration, which has no mistake, and its comments."""
        folder = Path(self.mktemp())
        folder.mkdir()
        (folder / name).write_text(text, "utf-8")
        result = self.run_command("import", server, str(folder / name))
        if result.exception is not None:
            raise result.exception
        (folder / "relay.yaml").write_text(result.output, "utf-8")
        found = config_load.read(str(folder / "relay.yaml"), {})
        self.assertEqual(problems(found), [])
        return found, "\n".join(each for each in result.output.splitlines() if each.startswith("#"))

    def test_cable_configuration_is_converted(self) -> None:
        """Listeners, kinds and Redis are carried over; the rest is named, without its values."""
        found, remarks = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "redis"))
        addresses = ["tcp:2883", "tcp:1881", "udp:0.0.0.0:1885", "tcp:2888", "tcp:1887"]
        self.assertEqual([each.address for each in found.listeners], addresses)
        self.assertEqual([(each.kind, each.to) for each in found.listeners[0].cable.kinds], [(0, "user"), (1, "none")])
        assert found.redis is not None and found.redis.users is not None
        self.assertEqual((found.redis.database, found.redis.users.auth_prefix), (2, "cable-user-auth:"))
        for key in ("pprof", "listeners.0.queueSize"):
            self.assertIn(f"# {key}: ", remarks)
        self.assertNotIn("hidden", remarks)

    def test_cable_logins_are_no_weaker_than_original(self) -> None:
        """Anonymous clients are accepted only where Cable checked no user; an unsupported method admits nobody."""
        for method, issuers in (("pass", 0), ("jwt", 1), ("static", 0), ("remote", 0)):
            anybody = method in ("pass", "static")
            found, remarks = self.imported("cable", "config.yaml", CABLE.replace("METHOD", method))
            public = [each.anonymous is not None for each in found.listeners]
            self.assertEqual((public, len(found.auth.jwt)), ([anybody] * 3 + [False] * 2, issuers))
            self.assertFalse(found.auth.anonymous.enabled)
            self.assertEqual(bool(found.listeners[0].cable.shared_password), method == "static")
            self.assertEqual("no client can log in" in remarks, method == "remote")

    def test_cable_clients_may_do_only_what_the_routes_need(self) -> None:
        """This holds for each way of logging in, and the API's ports route no messages from clients."""
        wanted = Permit(push=("**",), publish=("cable-copies.0",))
        for method, permit_of in (
            ("pass", lambda found: found.listeners[0].anonymous.permissions),
            ("jwt", lambda found: found.auth.jwt[0].permissions),
            ("redis", lambda found: found.redis.users.permissions),
        ):
            found, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", method))
            self.assertEqual(permit_of(found), wanted)
            self.assertEqual([[rule.to for rule in each.cable.kinds] for each in found.listeners[-2:]], [["none"]] * 2)

    def test_cable_omissions_open_nothing(self) -> None:
        """An empty ``messageRoute`` drops every message, and a missing login method admits nobody."""
        listeners = "listeners: [{network: tcp, autoStart: true}]\n"
        found, _ = self.imported("cable", "config.yaml", listeners + "auth: {method: pass}\nmessageRoute: {}")
        first = found.listeners[0]
        self.assertEqual(([each.to for each in first.cable.kinds], first.anonymous.permissions), (["none"], Permit()))
        found, _ = self.imported("cable", "config.yaml", listeners + "messageRoute: {0: {enabled: true}}")
        self.assertEqual((found.listeners[0].anonymous, found.auth.anonymous.enabled), (None, False))

    def test_cable_listener_without_auto_start_is_on_standby(self) -> None:
        """Its port stays closed, and its certificate need not exist."""
        stopped = "  - {network: tls, tls: {certFile: cert.pem, keyFile: key.pem}}\n"
        found, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "pass") + stopped)
        self.assertNotIn("tcp:1884", [each.address for each in found.listeners])
        self.assertEqual([each.address for each in found.standby_listeners], ["tcp:1884"])

    def test_cable_redis_cluster_keeps_all_addresses(self) -> None:
        """Cable ignores the database number in that case."""
        text = CABLE.replace('"10.0.0.5:6379"', '"[fd00::5]:6379", "10.0.0.7:6379"').replace("METHOD", "pass")
        redis = self.imported("cable", "config.yaml", text)[0].redis
        self.assertEqual((redis.address, redis.seeds, redis.database), ("tcp:fd00\\:\\:5:6379", ("10.0.0.7:6379",), 0))

    def test_cable_kafka_records_have_cables_headers(self) -> None:
        """Metadata cannot stand in for the sender."""
        found, _ = self.imported("cable", "config.yaml", CABLE.replace("METHOD", "pass"))
        (bridge,), (copy,) = found.bridges, found.listeners[0].cable.copies
        exporter = RecordExporter(bridge.sinks[0], bridge, 0, None)
        metadata = {kinds.METADATA: {"toUser": "bob", "fromUser": "forged"}}
        event = Message(kinds.EVENT, copy.channel, b"hi", kinds.TEXT, 0, 0, metadata | {kinds.FROM_USER: "ann"})
        record = exporter.published("default", event)
        self.assertEqual((bridge.servers, record.topic, record.value), (("10.0.0.6:9092",), "chat", b"hi"))
        self.assertLessEqual({"messageKind": "\0", "toUser": "bob", "fromUser": "ann"}.items(), record.headers.items())
        event.fields = metadata
        self.assertNotIn("fromUser", exporter.published("default", event).headers)

    def test_cable_readme_format_is_converted(self) -> None:
        """Messages go where their properties say, and Redis and Kafka are used without an ``enabled`` setting."""
        found, _ = self.imported("cable", "config.yaml", CABLE_README)
        options, (bridge,) = found.listeners[0].cable, found.bridges
        self.assertEqual((options.kinds, [each.kind for each in options.copies]), ((), [1, 2]))
        self.assertEqual((found.redis.address, found.log.level), ("tcp:cache:6380", "warn"))
        self.assertEqual([each.topic for each in (*bridge.sinks, *bridge.sources)], ["uu", "gu", "ud", "gd"])
        self.assertIsNotNone(found.mesh)

    def test_teleport_servers_become_listeners(self) -> None:
        """Each section with a port is one, in the format of Teleport 3 or of erpc. Clients are not."""
        found, remarks = self.imported("teleport", "config.yaml", TELEPORT)
        self.assertEqual(
            [(each.address, each.transport) for each in found.listeners],
            [("tcp:9090", "stream"), ("udp:127.0.0.1:9091", "kcp"), ("unixpacket:/run/a.sock", "stream")],
        )
        self.assertIn("# client.redial_times: ", remarks)
        self.assertEqual({each.anonymous.permissions for each in found.listeners}, {Permit(call=("**",), push=("**",))})

    def test_due_servers_on_one_port_share_a_listener(self) -> None:
        """TCP and WebSocket have the same port in due's sample configuration."""
        text = '[network.tcp.server]\naddr = ":3553"\n[network.ws.server]\naddr = ":3553"\n'
        (listener,) = self.imported("due", "etc.toml", text)[0].listeners
        self.assertEqual((listener.address, listener.protocols), ("tcp:3553", ("due", "websocket")))

    def test_cable_cluster_becomes_mesh(self) -> None:
        """Several nodes become a mesh."""
        text = CABLE.replace("clusterSize: 1", "clusterSize: 3").replace("enabled: true, db", "enabled: false, db")
        self.assertIsNotNone(self.imported("cable", "config.yaml", text)[0].mesh)

    def test_due_servers_become_listeners(self) -> None:
        """Each server is a listener with the form of the packets."""
        found, remarks = self.imported("due", "etc.toml", DUE)
        web, kcp = found.listeners
        self.assertEqual((web.address, kcp.address), ("tcp:3554:interface=127.0.0.1", "udp:0.0.0.0:3553"))
        self.assertEqual((web.due.heartbeat, web.due.heartbeat_s, kcp.due.heartbeat_s), ("tick", 90, 10))
        self.assertEqual((kcp.due.byte_order, kcp.due.seq_bytes, found.limits.connections_max), ("little", 0, 5010))
        self.assertEqual(("# mode: " in remarks, "# locate: " in remarks, "hidden" in remarks), (True, True, False))

    def test_majula_channels_become_listeners_and_peers(self) -> None:
        """Channels become listeners and peers; other machines need a key for the API."""
        found, remarks = self.imported("majula", "node.yaml", MAJULA)
        addresses = ["tcp:29090:interface=127.0.0.1", "udp:0.0.0.0:30090", r"tcp6:29091:interface=\:\:1", "tcp:18080"]
        self.assertEqual([each.address for each in found.listeners], addresses)
        self.assertEqual(found.listeners[0].allow, ("1.2.3.4/32", "10.1.0.0/16"))
        majula = found.majula
        self.assertEqual(majula.peers, ("tcp://10.0.0.2:29090", "kcp://10.0.0.3:30090"))
        self.assertEqual((majula.node, majula.token, majula.fragment_bytes), ("n1", "hidden", 2048))
        self.assertEqual((majula.idle_timeout_s, found.auth.anonymous.enabled), (20, False))
        for key in ("raft", "signaling_server", "majula_servers", "channels.0.tcp.send_queue_size"):
            self.assertIn(f"# {key}: ", remarks)
        self.assertNotIn("hidden", remarks)

    def test_majula_signaling_gets_both_ports(self) -> None:
        """The file of its signaling server gives both ports."""
        found, remarks = self.imported("majula", "signaling.yaml", SIGNALING)
        web, datagrams = found.listeners
        self.assertEqual((web.address, datagrams.address), ("tcp:9080", "udp:0.0.0.0:9081"))
        self.assertEqual((web.majula_signaling.nodes_max, web.majula_signaling.offline_s), (50, 600))
        self.assertIn("# advanced.enable_debug: ", remarks)

    def test_errors_name_file_and_setting(self) -> None:
        """They are told with the file and the setting."""
        for server, name, text, words in (
            ("due", "a.yaml", CABLE, "is this the configuration of a gate of due"),
            ("cable", "a.toml", DUE, "is this the configuration of Cable"),
            ("due", "a.toml", DUE.replace("1m30s", "soon"), "a.toml: network.ws.server.heartbeatInterval: expected"),
            ("due", "a.toml", DUE.replace("seqBytes = 0", "seqBytes = 3"), "seq_bytes"),
            ("cable", "a.yaml", CABLE.replace("2888", "many"), "a.yaml: httpPort"),
            ("majula", "a.yaml", CABLE, "is this the configuration of Majula"),
            ("majula", "a.yaml", MAJULA.replace(":29090", ""), "channels.0.listen_addr: expected HOST:PORT"),
            ("majula", "a.yaml", MAJULA.replace("1.2.3.4", "home"), "ip_whitelist: expected addresses"),
        ):
            with self.assertRaisesRegex(ConfigError, words):
                self.imported(server, name, text)
