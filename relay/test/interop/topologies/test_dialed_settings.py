"""Tries every setting that is marked as dialed with the same cases, in real nodes.

Each setting points to a recording server of its own. One node has all the settings of a group, so a case starts one
node for each group, and the tests of its settings share what the servers have recorded.

librdkafka, paho, libpq, kazoo and OpenTelemetry's exporter connect by themselves, and are configured through their
public options. A row's ``lacks`` says which cases do not apply to it, and why.
"""

import base64
import contextlib
import functools
import json
import socket
import struct
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from urllib.parse import quote

import attrs
import jwt
import pika.frame
import pika.spec
from twisted.trial.unittest import SynchronousTestCase

from relay.config._markers import DIALED, DIALED_SECRET, has_marker
from relay.config._server_address import format_endpoint
from relay.config.loader import schema
from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.faults.private_trust import trusting_only
from relay.test.support.fixtures.tls import Authority
from relay.test.support.requirements import require
from relay.test.support.samples.due_frames import frame
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.recording_server import (
    RecordingServer,
    dropping_packets,
    server_context,
    unanswered_ports,
)
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port

PASSWORD = "marmot@walrus:/?#[]%&=+$gazelle"
PASSWORD_PIECES = ("marmot", "walrus", "gazelle")
"""Whichever way the password is encoded or split, one of these shows."""
SECRET = "a secret that is long enough for any use"
VANISHED = "127.0.0.2"
WAIT_S = 60
RECOVERY_S_MAX = 22
"""The slowest setting gives an attempt up after 10 s. The defaults of Twisted and librdkafka are 30 s."""


@attrs.frozen
class Case:
    """How the servers are set up.

    Attributes:
        certificate: The arguments of ``Authority.issue``, for a case with TLS.
        has_intermediate: An intermediate authority issues the certificates, and both sides trust only its root. The
            servers demand a certificate of each setting that can send one.
        uses_system_authorities: No setting or variable names the CA certificates.
    """

    name: str
    host: str = "shop.test"
    ip: str = "127.0.0.1"
    has_password: bool = False
    certificate: dict | None = attrs.field(default=None, eq=False)
    is_refused: bool = False
    drops_packets: bool = False
    has_intermediate: bool = False
    uses_system_authorities: bool = False


CASES = (
    Case("underscore", host="shop_api"),
    Case("ipv6_only", ip="::1"),
    Case("password", has_password=True),
    Case("ca_bundle", host="shop_api", certificate={"name": "shop", "address": "shop_api"}),
    Case("chain", certificate={"name": "shop", "address": "shop.test"}, has_intermediate=True),
    Case("system_authorities", certificate={"name": "shop", "address": "shop.test"}, uses_system_authorities=True),
    Case("other_name", certificate={"name": "shop.test", "address": "other.test"}, is_refused=True),
    Case("other_name_without_alt_name", certificate={"name": "other.test"}, is_refused=True),
    Case("dropped_packets", drops_packets=True),
)
TLS_CASES = [case.name for case in CASES if case.certificate]


@attrs.frozen
class Target:
    """Writes the address of one recording server in the forms that the settings take.

    Attributes:
        ca: The file with the CA certificates, or "" for the system's.
        own: The paths of the node's own ``certificate`` and ``key``, if the server demands them.
    """

    case: Case
    port: int
    ca: str
    environment: dict
    own: dict

    @property
    def tls(self):
        return self.case.certificate is not None

    @property
    def host_port(self):
        return f"{self.case.host}:{self.port}"

    @property
    def password(self):
        return PASSWORD if self.case.has_password else ""

    @property
    def endpoint(self):
        if not self.tls:
            return format_endpoint("tcp", self.case.host, self.port)
        options = ([f"trustRoots={self.ca}"] if self.ca else []) + self.own_options("certificate", "privateKey")
        return ":".join([format_endpoint("tls", self.case.host, self.port), *options])

    def own_options(self, certificate_name, key_name):
        """Return ``NAME=PATH`` for the node's own certificate and key, if it needs them."""
        return [f"{certificate_name}={self.own['certificate']}", f"{key_name}={self.own['key']}"] if self.own else []

    def url(self, plain, secure, path="", login=True):
        credentials = f"ann:{quote(PASSWORD, safe='')}@" if self.password and login else ""
        return f"{secure if self.tls else plain}://{credentials}{self.host_port}{path}"

    def variable(self, value):
        """Return a reference to a new environment variable."""
        self.environment[f"ADDRESS_{self.port}"] = value
        return {"env": f"ADDRESS_{self.port}"}

    def http(self):
        return self.variable(self.url("http", "https", "/"))

    def broker(self, kind, plain, secure):
        settings = {"kind": kind, "servers": [self.variable(self.url(plain, secure))]}
        return settings | ({"tls": {"ca": self.ca, **self.own}} if self.tls else {})

    def bridge(self, kind, plain, secure):
        source = {"name": kind, "topic": "in", "channel": "out"}
        return {"bridges": [self.broker(kind, plain, secure) | {"sources": [source]}]}

    def redis(self, **settings):
        return {"redis": {"ca": self.ca if self.tls else "", **settings}}

    def redis_url(self):
        query = "&".join(self.own_options("ssl_certfile", "ssl_keyfile"))
        return self.url("redis", "rediss", query and f"?{query}")

    def unused_redis(self):
        """Return the URL of a port that refuses connections."""
        return attrs.evolve(self, port=free_port()).redis_url()


def greet_as_nats(connection):
    connection.sendall(b'INFO {"headers": true, "max_payload": 1048576}\r\n')


def greet_as_rabbitmq(connection):
    if connection.recv(8):
        connection.sendall(pika.frame.Method(0, pika.spec.Connection.Start(server_properties={})).marshal())


def accept_postgres_tls(connection):
    connection.recv(8)
    connection.sendall(b"S")


def ask_for_postgres_password(connection):
    if connection.recv(65_536):
        connection.sendall(b"R" + struct.pack("!ii", 8, 3))


def postgres(target):
    mode = f"require&sslrootcert={target.ca or 'system'}" if target.tls else "disable"
    query = "&".join(["gssencmode=disable", f"sslmode={mode}", *target.own_options("sslcert", "sslkey")])
    dsn = target.url("postgresql", "postgresql", f"/app?{query}")
    if not target.password:
        dsn += "&password=none"
    return {"bridges": [{"kind": "postgres", "dsn": target.variable(dsn), "sources": [{"name": "pg", "topic": "t"}]}]}


def redis_sentinel(target):
    # Sentinels get the client certificate of the primary's address.
    primary = {"address": target.unused_redis()} if target.own else {}
    return target.redis(
        sentinels=[target.host_port], sentinel_tls=target.tls, sentinel_password=target.password, **primary
    )


def tracing(target):
    for name, path in target.own.items():
        target.environment[f"OTEL_EXPORTER_OTLP_CLIENT_{name.upper()}"] = path
    return {"tracing": {"url": target.http(), "one_in": 1, "pause_s": 1}}


def egress_proxy(target):
    webhook = {"name": "proxied", "url": "http://proxied.test/", "secret": SECRET}
    return {"egress_proxy": {"url": target.http(), "direct": [target.case.host]}, "webhooks": [webhook]}


def cluster(**settings):
    listen = f"tcp:{free_port()}:interface=127.0.0.1"
    return {"cluster": {"secret": SECRET, "listen": listen, **settings}}


def cluster_peer(target):
    config = cluster(node=1)
    own_address = f"tcp:127.0.0.1:{config['cluster']['listen'].split(':')[1]}"
    config["cluster"]["peers"] = [{"node": 1, "address": own_address}, {"node": 2, "address": target.endpoint}]
    return config


def due_gate(target):
    peer = {"id": "node", "address": target.host_port, "routes": [1]}
    return {"due_cluster": {"role": "gate", "address": f"127.0.0.1:{free_port()}", "peers": [peer]}}


def due_locator(**locator):
    return {"due_cluster": {"locator": locator}}


def majula(target, **settings):
    return {"majula": {"token": SECRET, "tls": {"ca": target.ca, **target.own}, **settings}}


def proxy(target):
    pool = {"name": "app", "backends": [{"address": target.host_port}]}
    return {"proxy": {"routes": [{"pool": "app"}], "pools": [pool]}}


def without_tls(reason):
    return dict.fromkeys(TLS_CASES, reason)


NO_PASSWORD = {"password": "The protocol has no password."}
LINK = dict.fromkeys(
    [*TLS_CASES, "password"], "Links are authenticated and encrypted with a secret that is never sent."
)
DUE = without_tls("due has no TLS.")


@attrs.frozen
class Row:
    """One way to use a setting.

    Attributes:
        setting: The section's class and the setting's name.
        configure: Returns the part of a configuration that makes a node dial a ``Target``.
        group: The rows of one group share a node.
        lacks: The reason for each case that does not apply.
        shows_password: False if the password is sent only after more of the protocol than the recording server speaks.
    """

    name: str
    setting: str
    configure: Callable
    group: str = "main"
    lacks: dict = attrs.Factory(dict)
    shows_password: bool = True
    before_tls: Callable | None = None
    tls_request: Callable | None = None
    after_tls: Callable | None = None


ROWS = (
    # This group has no setting for the CA certificates. It uses SSL_CERT_FILE, and tracing REQUESTS_CA_BUNDLE.
    Row("auth_webhook", "CallOut.url", lambda t: {"auth": {"http": [{"url": t.http()}]}}, "http"),
    Row(
        "key_set",
        "Jwt.jwks_url",
        lambda t: {"auth": {"jwt": [{"algorithms": ["RS256"], "jwks_url": t.http()}]}},
        "http",
    ),
    Row("http_hook", "HttpHook.url", lambda t: {"http_hooks": [{"event": "call", "url": t.http()}]}, "http"),
    Row("webhook", "Webhook.url", lambda t: {"webhooks": [{"name": "app", "url": t.http(), "secret": SECRET}]}, "http"),
    Row("tracing", "Tracing.url", tracing, "http"),
    Row("egress_proxy", "EgressProxy.url", egress_proxy, "http"),
    Row("otlp_logs", "OtlpLogs.url", lambda t: {"log": {"otlp": {"url": t.http(), "ca": t.ca}}}),
    Row(
        "syslog",
        "Syslog.address",
        lambda t: {"log": {"syslog": {"address": t.variable(t.url("tcp", "tls")), "ca": t.ca}}},
        lacks=NO_PASSWORD,
    ),
    Row("redis", "Redis.address", lambda t: t.redis(address=t.variable(t.redis_url()))),
    Row("redis_seed", "Redis.seeds", lambda t: t.redis(address=t.unused_redis(), seeds=[t.host_port]), "second"),
    Row(
        "redis_sentinel",
        "Redis.sentinels",
        redis_sentinel,
        "third",
    ),
    Row("nats", "Bridge.servers", lambda t: t.bridge("nats", "nats", "tls"), before_tls=greet_as_nats),
    Row("rabbitmq", "Bridge.servers", lambda t: t.bridge("rabbitmq", "amqp", "amqps"), after_tls=greet_as_rabbitmq),
    Row("mqtt", "Bridge.servers", lambda t: t.bridge("mqtt", "mqtt", "mqtts")),
    Row("kafka", "Bridge.servers", lambda t: t.bridge("kafka", "kafka", "kafka+ssl"), shows_password=False),
    Row("postgres", "Bridge.dsn", postgres, tls_request=accept_postgres_tls, after_tls=ask_for_postgres_password),
    Row("bus", "Bus.servers", lambda t: {"bus": t.broker("redis", "redis", "rediss")}, "bus"),
    Row(
        "http_registry",
        "Registry.servers",
        lambda t: {
            "registry": {
                "kind": "consul",
                "servers": [t.variable(t.url("http", "https", login=False))],
                "token": t.password,
                "ca": t.ca,
                "services": [{"name": "app", "procedures": [{"name": "app.p", "path": "/"}]}],
            }
        },
        "second",
    ),
    Row(
        "zookeeper",
        "Registry.servers",
        lambda t: {
            "registry": {
                "kind": "zookeeper",
                "servers": [t.host_port],
                **({"username": "ann", "password": t.password} if t.password else {}),
                "services": [{"name": "app", "procedures": [{"name": "app.p", "path": "/"}]}],
            }
        },
        "third",
        lacks=without_tls("relay has no setting for TLS with ZooKeeper."),
        shows_password=False,
    ),
    Row(
        "teleport",
        "TeleportServer.address",
        lambda t: {
            "teleport_servers": [{"address": t.variable(t.endpoint), "provides": ["t.*"], "token": t.password or "t"}]
        },
    ),
    Row(
        "proxy",
        "Backend.address",
        proxy,
        lacks=without_tls("The proxy speaks plain HTTP to its backends.") | NO_PASSWORD,
    ),
    Row("majula_peer", "Majula.peers", lambda t: majula(t, peers=[t.url("tcp", "tls")]), lacks=NO_PASSWORD),
    Row(
        "majula_signaling",
        "MajulaSignalingClient.url",
        lambda t: majula(t, signaling={"url": t.variable(t.url("ws", "wss", "/ws")), "listen": "127.0.0.1:0"}),
    ),
    Row("due_peer", "DuePeer.address", due_gate, lacks=DUE | NO_PASSWORD),
    Row(
        "due_locator",
        "DueLocator.address",
        lambda t: merge(due_gate(attrs.evolve(t, port=free_port())), due_locator(address=t.url("redis", ""))),
        "second",
        lacks=DUE,
    ),
    Row(
        "due_locator_seed",
        "DueLocator.seeds",
        lambda t: merge(
            due_gate(attrs.evolve(t, port=free_port())), due_locator(address=t.unused_redis(), seeds=[t.host_port])
        ),
        "third",
        lacks=DUE,
    ),
    Row("cluster_peer", "ClusterPeer.address", cluster_peer, "cluster", lacks=LINK),
    Row("cluster_search", "Cluster.find", lambda t: cluster(find=[t.host_port]), "member", lacks=LINK),
    Row("mesh_search", "Mesh.find", lambda t: {"mesh": cluster(find=[t.host_port])["cluster"]}, "mesh", lacks=LINK),
)
WITH_OWN_CERTIFICATE = {
    *("tracing", "redis", "redis_seed", "nats", "rabbitmq", "mqtt", "kafka", "postgres", "bus", "teleport"),
    *("redis_sentinel", "majula_peer", "majula_signaling"),
}
"""The rows that can be given a client certificate."""
NOT_TRIED = {
    "MajulaTarget.address": "Only a linked Majula node makes relay dial it, over plain TCP. See test_dialing_rules.",
}
NOT_DIALED = {
    "DueCluster.address",
    "Listener.address",
    "MajulaForward.address",
    "Direct.ice_servers",
    "ExternalTurnServer.urls",
    "Turn.public_address",
}
"""Settings whose names suggest an address, but on which relay listens or which it only passes on."""
ADDRESS_NAME_ENDINGS = ("url", "urls", "address", "servers", "seeds", "dsn", "endpoint")


def merge(first, second):
    """Merge two parts of a configuration. Unlike ``merged``, this joins their lists."""
    if isinstance(first, dict) and isinstance(second, dict):
        return first | {name: merge(first.get(name), value) for name, value in second.items()}
    return first + second if isinstance(first, list) else second


class DialingNode(NodeProcess):
    """A node whose clients keep giving it reasons to dial."""

    def __init__(self, config):
        issuer = {"name": "own", "algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}
        super().__init__({"auth": {"jwt": [issuer]}})
        self._proxy_port = free_port() if "proxy" in config else None
        self._due_port = free_port() if "due_cluster" in config else None
        listeners = []
        if self._proxy_port:
            listeners.append({"name": "proxy", "address": f"127.0.0.1:{self._proxy_port}", "protocols": ["proxy"]})
        if self._due_port:
            listeners.append({"name": "due", "address": f"127.0.0.1:{self._due_port}", "protocols": ["due"]})
            self.config["auth"] |= {"order": ["jwt", "anonymous"], "anonymous": {"permissions": ALL_PERMISSIONS}}
        self.config = merge(merge(self.config, config), {"listeners": listeners})

    def ready(self):
        """Return whether the process has started. A cluster's node does not listen before it has found the others."""
        return bool(self.log)

    def use(self, stopped):
        """Log in, call and request a page every half second, without waiting for the answers."""
        valid_token = jwt.encode({"sub": "ann", "exp": time.time() + 3600}, jwt.Key.load(SECRET, "HS256"))
        header = base64.urlsafe_b64encode(b'{"alg": "RS256", "kid": "new"}').rstrip(b"=").decode()
        foreign_token = f"{header}.{valid_token.split('.')[1]}.AAAA"
        requests = [
            (self.stream, self._frames({"token": valid_token}, {"kind": "pull", "seq": 1, "name": "a.b"})),
            (self.stream, self._frames({"token": foreign_token})),
            (self.stream, self._frames({"user": "bob", "password": "his own"})),
        ]
        if self._proxy_port:
            requests.append((self._proxy_port, b"GET / HTTP/1.1\r\nHost: shop\r\n\r\n"))
        if self._due_port:
            requests.append((self._due_port, frame(b"{}", route=1)))

        with contextlib.ExitStack() as connections:
            while not stopped.wait(0.5):
                for port, request in requests:
                    with contextlib.suppress(ConnectionRefusedError):  # The node is not listening yet.
                        connections.enter_context(socket.create_connection(("127.0.0.1", port))).sendall(request)

    @staticmethod
    def _frames(hello, *others):
        return "".join(f"{json.dumps(each)}\n" for each in ({"kind": "hello", "body": hello}, *others)).encode()


@attrs.frozen
class Outcome:
    servers: dict
    log: str


def has_password(server):
    basic = base64.b64encode(f"ann:{PASSWORD}".encode())
    return PASSWORD.encode() in server.received or basic in server.received


def is_decided(case, row, server):
    if case.is_refused:
        return server.refusals or server.received
    if case.has_password and row.shows_password:
        return has_password(server)
    return server.received


def wait_for(condition, node, timeout_s):
    """Wait without failing, so that each test can report its own setting."""
    deadline = time.monotonic() + timeout_s
    while not condition() and node.running and time.monotonic() < deadline:
        time.sleep(0.05)


def write_own_certificate(directory, issuer):
    paths = {"certificate": directory / "own.crt", "key": directory / "own.key"}
    for path, pem in zip(paths.values(), issuer.issue("relay"), strict=True):
        path.write_bytes(pem)
        path.chmod(0o600)  # libpq refuses a key that others can read.
    return {name: str(path) for name, path in paths.items()}


@functools.cache
def run(case, group):
    """Run a node with the settings of a group, until each server has seen how it dials."""
    require("procfs", "ipv6")
    rows = [row for row in ROWS if row.group == group and case.name not in row.lacks]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        hosts = PrivateHosts(directory)
        hosts.point({case.host: VANISHED if case.drops_packets else case.ip})

        authority = Authority("the second authority")
        bundle = directory / "bundle.pem"
        bundle.write_bytes(Authority("the first authority").certificate + authority.certificate)
        issuer = Authority("the intermediate", authority) if case.has_intermediate else authority
        own_certificate = write_own_certificate(directory, issuer)
        ca = "" if case.uses_system_authorities else str(bundle)
        environment = {"no_proxy": "*"}
        if group == "http" and ca:  # Elsewhere, the variables would hide a ``ca`` setting that has no effect.
            environment |= dict.fromkeys(("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE"), ca)

        servers = {}
        config = {}
        for row in rows:
            own = own_certificate if case.has_intermediate and row.name in WITH_OWN_CERTIFICATE else {}
            client_authority = authority if own else None
            tls = case.certificate and server_context(directory, issuer.issue(**case.certificate), client_authority)
            before_tls = row.before_tls or (row.tls_request if tls else None)
            server = servers[row.name] = RecordingServer(case.ip, tls, before_tls, row.after_tls)
            stack.callback(server.close)
            if case.drops_packets:
                stack.enter_context(dropping_packets(VANISHED, server.port))
            config = merge(config, row.configure(Target(case, server.port, ca, environment, own)))

        node = DialingNode(config)
        node.environment = environment
        node.inside = hosts.inside
        if case.uses_system_authorities:
            node.inside = lambda command: hosts.inside(trusting_only(bundle, command))
        stack.callback(node.close)
        stack.callback(node.kill)
        node.start()
        stopped = threading.Event()
        user = threading.Thread(target=node.use, args=(stopped,))
        user.start()
        stack.callback(user.join)
        stack.callback(stopped.set)

        timeout_s = WAIT_S
        if case.drops_packets:
            untried = {server.port for server in servers.values()}
            wait_for(lambda: untried.difference_update(unanswered_ports(VANISHED)) or not untried, node, WAIT_S)
            hosts.point({case.host: case.ip})
            timeout_s = RECOVERY_S_MAX
        wait_for(lambda: all(is_decided(case, row, servers[row.name]) for row in rows), node, timeout_s)

        if case.has_password:
            # A second connection shows that the node has handled, and perhaps logged, the failure of the first.
            wait_for(lambda: all(server.connections > 1 for server in servers.values()), node, 5)
        return Outcome(servers, node.log)


class DialingTests(SynchronousTestCase):
    """Has a test for each row and case."""

    def check(self, case, row):
        outcome = run(case, row.group)
        server = outcome.servers[row.name]
        self.assertTrue(is_decided(case, row, server), f"{server.connections} connections; log:\n{outcome.log[-3000:]}")
        if case.is_refused:
            self.assertEqual(server.received, b"")
        for text in (*PASSWORD_PIECES, "Traceback"):
            self.assertNotIn(text, outcome.log)


def add_test(case, row):
    def test(self):
        self.check(case, row)

    test.__name__ = f"test_{case.name}_{row.name}"
    setattr(DialingTests, test.__name__, test)


for each_case in CASES:
    for each_row in ROWS:
        if each_case.name not in each_row.lacks:
            add_test(each_case, each_row)


class CoverageTests(SynchronousTestCase):
    def setUp(self):
        self.fields = {
            f"{section.cls.__name__}.{field.name}": field
            for section in schema.all_sections()
            for field in section.fields
        }
        self.dialed = {
            name for name, field in self.fields.items() if has_marker(field, DIALED) or has_marker(field, DIALED_SECRET)
        }

    def test_every_dialed_setting_has_a_row(self):
        self.assertEqual(self.dialed, {row.setting for row in ROWS} | NOT_TRIED.keys())

    def test_every_address_is_marked_or_known_not_to_be_dialed(self):
        addresses = set()
        for name, field in self.fields.items():
            value_type = schema.child(field.type, 0) or field.type
            if name.endswith(ADDRESS_NAME_ENDINGS) and "text" in schema.words(value_type):
                addresses.add(name)
        self.assertEqual(addresses - self.dialed, NOT_DIALED)
