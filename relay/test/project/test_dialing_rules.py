"""Checks that only the dialer opens outgoing connections and creates TLS contexts for them."""

import ast
import functools

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.source_tree import modules, nodes, within

DIALER = (
    "relay.util.dialer",
    "relay.util.client_tls",
    "relay.util.http_agent",
    "relay.util.stdlib_tls",
    "relay.util.system_trust",
)
EXEMPT_PACKAGES = ("relay.reactor", "relay.bench", "relay.testing")
"""The reactor is below the dialer, and the other two connect to the nodes that they have started."""

DIALING_NAMES = frozenset(
    (
        # Twisted
        *("clientFromString", "HostnameEndpoint", "TCP4ClientEndpoint", "TCP6ClientEndpoint", "SSL4ClientEndpoint"),
        *("UNIXClientEndpoint", "connectTCP", "connectSSL", "connectUNIX", "ClientCreator", "connectWS"),
        *("optionsForClientTLS", "wrapClientTLS", "CertificateOptions", "ClientContextFactory", "TLS_CLIENT_METHOD"),
        *("Agent", "BrowserLikePolicyForHTTPS", "treq"),
        # The standard library
        *("create_connection", "create_unix_connection", "open_connection", "open_unix_connection", "sock_connect"),
        *("connect_ex", "urlopen", "OpenerDirector", "build_opener", "HTTPConnection", "HTTPSConnection"),
        *("create_default_context", "_create_unverified_context", "PROTOCOL_TLS_CLIENT"),
        # Libraries that connect by themselves
        *("confluent_kafka", "paho", "psycopg", "KazooClient", "OTLPSpanExporter", "requests", "urllib3", "httpx"),
        "aiohttp",
    )
)
LIBRARIES = ("confluent_kafka", "paho", "psycopg", "requests", "urllib3", "httpx", "treq")
"""These count only where they are imported, because they are also ordinary words."""

EXCEPTIONS = {
    "relay.backend.async_transport": ({"aiohttp"}, "asyncio"),
    "relay.backend.transport": ({"HTTPConnection", "HTTPSConnection"}, "it blocks, and must not import Twisted"),
    "relay.bridges.brokers.kafka": ({"confluent_kafka"}, "librdkafka has its own sockets"),
    "relay.bridges.brokers.mqtt": ({"paho"}, "paho has its own sockets"),
    "relay.bridges.brokers.postgres": ({"psycopg"}, "libpq has its own sockets"),
    "relay.bridges.brokers.postgres_check": ({"psycopg"}, "libpq has its own sockets"),
    "relay.bridges.brokers.postgres_dsn": ({"psycopg"}, "it only parses connection strings"),
    "relay.bridges.brokers.postgres_session": ({"psycopg"}, "libpq has its own sockets"),
    "relay.bridges.logs.syslog": ({"create_connection", "socket.connect"}, "it writes from a thread"),
    "relay.bridges.otel.exporter": ({"OTLPSpanExporter"}, "the SDK has its own HTTP client"),
    "relay.bridges.otel.http_session": ({"requests"}, "the SDK has its own HTTP client"),
    "relay.bridges.registries.http_client": ({"OpenerDirector"}, "the reactor is not installed yet"),
    "relay.bridges.registries.node_discovery": ({"socket.connect"}, "it only asks the kernel for a route"),
    "relay.bridges.registries.zookeeper": ({"KazooClient"}, "kazoo has its own sockets"),
    "relay.cli._demo.traffic": ({"open_connection"}, "asyncio, and only to the nodes that the demo has started"),
    "relay.cli.client_status": ({"urlopen", "build_opener"}, "the command blocks"),
    "relay.cli.production.on_host": ({"HTTPConnection"}, "it imports nothing from relay, and dials only loopback"),
    "relay.cli.proxied_http": ({"HTTPConnection"}, "the command blocks"),
    "relay.client.aio": ({"create_connection", "create_unix_connection"}, "asyncio"),
    "relay.client.direct._turn_selection": ({"open_connection"}, "asyncio"),
    "relay.client.direct.sockets": ({"socket.connect"}, "it only asks the kernel for a route"),
    "relay.client.transports.tcp_sockets": ({"sock_connect"}, "asyncio"),
    "relay.client.transports.unix_packet": ({"socket.connect"}, "asyncio has no sockets of this type"),
    "relay.client.tunnels.mux_session": ({"create_connection", "create_unix_connection"}, "asyncio"),
    "relay.client.tunnels.service": (
        {"create_connection", "create_unix_connection", "open_connection", "open_unix_connection"},
        "asyncio",
    ),
    "relay.client.tunnels.udp_flows": ({"socket.connect"}, "UDP"),
    "relay.node.process.reload_answer": ({"socket.connect"}, "the Unix socket of the command that waits for a reload"),
    "relay.protocols.listener": ({"socket.connect"}, "it checks whether a Unix socket's file is stale"),
    "relay.util.fork_client": ({"connect_ex"}, "the Unix socket of a process that tests have started"),
    "relay.util.unix_packet_dialer": ({"socket.connect", "UNIXClientEndpoint"}, "a path, without names or TLS"),
}
"""The modules that cannot use Twisted, what each uses instead, and why.

The standard library reaches any name in both address families, and ``stdlib_tls`` provides its contexts.
``test_dialed_settings`` tries the libraries.
"""


def dialing_names(tree):
    """Return the names in a module that open a connection, or prepare TLS for one."""
    imported = set()
    used = set()
    for node in nodes(tree):
        if isinstance(node, ast.Import):
            imported.update(alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            imported.add((node.module or "").partition(".")[0])
            used.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute):
            used.add(node.attr)
    names = DIALING_NAMES & (imported | used.difference(LIBRARIES))
    return names | {"socket.connect"} if "socket" in imported and {"socket", "connect"} <= used else names


@functools.cache
def dialing_by_module():
    found = {}
    for name, module in modules().items():
        source = module.path.read_text("utf-8")
        is_exempt = name in DIALER or any(within(name, package) for package in EXEMPT_PACKAGES)
        # Parsing is slow, and few modules mention any of the names.
        if not is_exempt and any(word in source for word in (*DIALING_NAMES, "socket.socket")):
            found[name] = dialing_names(module.tree)
    return {name: names for name, names in found.items() if names}


class DialingRuleTests(SynchronousTestCase):
    def test_only_the_listed_modules_dial_by_themselves(self):
        self.assertEqual(dialing_by_module(), {module: names for module, (names, _) in EXCEPTIONS.items()})

    def test_each_way_to_name_a_function_is_found(self):
        for source, name in (
            ("from twisted.internet.endpoints import HostnameEndpoint as Endpoint", "HostnameEndpoint"),
            ("def dial(reactor): reactor.connectTCP('db', 1, None)", "connectTCP"),
            ("import ssl; ssl.create_default_context()", "create_default_context"),
            ("import socket; socket.socket().connect(('db', 1))", "socket.connect"),
            ("from requests.sessions import Session", "requests"),
        ):
            self.assertEqual(dialing_names(ast.parse(source)), {name})
