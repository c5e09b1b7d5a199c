"""Converts the ``config.yaml`` of Cable, a third-party messaging server, to a relay configuration.

Two formats are supported: the current format, which Cable's code reads, and an earlier format that Cable's README still
shows. The earlier format has a single ``redis.address`` and four Kafka topics. It lacks ``messageRoute``, ``auth`` and
the ``enabled`` switches.
"""

from __future__ import annotations

from typing import Final

from relay.config.imports.defaults import NO_CONNECTION_LIMITS, UNLIMITED, differing_defaults
from relay.config.imports.go_syntax import parse_integer
from relay.config.imports.source_file import (
    ENDLESS_TOKENS_NOTE,
    WEBSOCKET_ONLY,
    AccessNote,
    ForeignConfig,
    Json,
    hmac_issuer,
)
from relay.errors import ConfigError

PORTS: Final = {"tcp": 1883, "tls": 1884, "udp": 1885, "ws": 1881, "wss": 1882, "quic": 1886}
PEER_PORT: Final = 4567
KIND_MAX: Final = 63
NO_ANONYMOUS_ACCESS: Final = {"anonymous": {"enabled": False}}
USER_KIND, GROUP_KIND = 1, 2
"""The two kinds of message that are exchanged with Kafka in the earlier configuration format."""
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.subscriptions_max": UNLIMITED,
    "limits.frame_bytes_max": "16 GiB",
    "timing.heartbeat_s": "to ping only UDP clients",
}
LEVELS: Final = {"debug": "debug", "info": "info", "warn": "warn", "error": "error", "fatal": "error"}


def convert_settings(old: ForeignConfig, *, raft: bool = False) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file is not valid for Cable.

    Args:
        raft: Whether several nodes become a Raft cluster rather than a mesh.
    """
    if not old.parts("listeners"):
        raise ConfigError("there are no listeners; is this the configuration of Cable?")

    is_legacy = not old.has("messageRoute") and not old.has("auth")
    method = old.take("auth.method", "pass" if is_legacy else "")
    secret = old.take("auth.secret", "")
    routes, topics = _convert_routes(old)
    bridges, copies = _convert_kafka(old, topics, is_legacy)
    if is_legacy:
        permit = _required_permissions({"user", "channel"}, copies)
    else:
        permit = _required_permissions({route["to"] for route in routes}, copies)
        routes = routes or _drop_all()
    access, login = _listener_access(method, secret, permit)
    options = _non_empty(kinds=routes, copies=copies) | login

    listeners: list[Json] = []
    standby: list[Json] = []
    for index in old.parts("listeners"):
        key = f"listeners.{index}"
        listener = _convert_listener(old, key) | _non_empty(cable=options) | access
        if old.take(f"{key}.autoStart", False):
            listeners.append(listener)
        else:
            standby.append(listener)

    for key, port, transport, api in (("httpPort", 1888, "http", "HTTP"), ("grpcPort", 1887, "grpc", "gRPC")):
        address = f"tcp:{old.take(key, port)}"
        listener_fields = {"name": f"api-{transport}", "address": address}
        old.notes.append(
            f"{key if old.has(key) else 'listeners'}: api-{transport} serves Cable's {api} API at "
            f"{address}, on all interfaces"
        )
        # These listeners also accept Cable's clients, whose messages must not bypass the routes there.
        listeners.append(listener_fields | {"protocols": ["cable", transport], "cable": {"kinds": _drop_all()}})
    old.notes.append("listeners: back ends need a key for these APIs now; `relay key api NAME --role admin` makes one")

    settings = _non_empty(
        listeners=listeners,
        standby_listeners=standby,
        auth=_convert_auth(old, method, secret, permit),
        redis=_convert_redis(old, method, is_legacy, permit),
        bridges=bridges,
        **({"cluster": _convert_cluster(old)} if raft else {"mesh": _convert_mesh(old)}),
        log=_convert_log(old),
    )
    old.drop("trace", "spans go by OTLP over HTTP, to `tracing.url`")
    old.drop("pprof", "an admin can profile any running node with `relay node profile`")
    old.drop("metrics", "Prometheus reads them at /metrics")
    old.notes += differing_defaults("Cable", _ORIGINAL_DEFAULTS, settings)
    return settings


def _non_empty(**settings: object) -> Json:
    """Return the settings that are not empty."""
    return {name: value for name, value in settings.items() if value}


def _drop_all() -> list[Json]:
    """Return a value for ``cable.kinds`` that drops every message.

    An empty list would not do this: with no rules, every kind of message is routed.
    """
    return [{"kind": 0, "to": "none"}]


def _convert_listener(old: ForeignConfig, key: str) -> Json:
    network = old.take(f"{key}.network", "")
    if network not in PORTS:
        raise ConfigError(f"{key}.network: expected one of {', '.join(PORTS)}")

    port = old.take(f"{key}.port", PORTS[network])
    listener: Json = {"name": f"{network}-{port}", "address": f"tcp:{port}", "protocols": ["cable"]}
    if network in ("ws", "wss"):
        listener |= {"protocols": ["cable", "websocket"], "websocket": WEBSOCKET_ONLY}
    elif network in ("udp", "quic"):
        listener |= {"address": f"udp:0.0.0.0:{port}", "transport": network}
    if network in ("tls", "wss", "quic"):
        listener["tls"] = {
            "certificate": old.take(f"{key}.tls.certFile", ""),
            "key": old.take(f"{key}.tls.keyFile", ""),
        }
    old.drop(f"{key}.queueSize", "the send buffer for a client is `slow.queue_bytes_max`")
    return listener


def _convert_routes(old: ForeignConfig) -> tuple[list[Json], dict[int, str]]:
    """Return the rules for ``cable.kinds``, and the Kafka topic of each kind that has one."""
    rules = []
    topics = {}
    for name in old.parts("messageRoute"):
        key = f"messageRoute.{name}"
        kind = parse_integer(name)
        if kind is None or not 0 <= kind <= KIND_MAX:
            raise ConfigError(f"{key}: a kind must be a number from 0 to {KIND_MAX}")
        destination = old.take(f"{key}.resendType", "none")
        topic = old.take(f"{key}.kafkaTopic", "")
        enabled = old.take(f"{key}.enabled", False)
        rules.append({"kind": kind, "to": destination if enabled else "none"})
        if enabled and topic:
            topics[kind] = topic
    return rules, topics


def _convert_kafka(old: ForeignConfig, topics: dict[int, str], is_legacy: bool) -> tuple[list[Json], list[Json]]:
    """Return the settings ``bridges`` and ``cable.copies``."""
    servers = old.texts("kafka.brokers")
    if not old.take("kafka.enabled", is_legacy) or not servers:
        old.drop("kafka")
        return [], []

    sinks = {kind: _sink(kind, topic, "{user}") for kind, topic in topics.items()}
    for kind, setting, key in ((USER_KIND, "userUpTopic", "toUser"), (GROUP_KIND, "groupUpTopic", "toChannel")):
        topic = old.take(f"kafka.{setting}", "")
        if topic:
            sinks[kind] = _sink(kind, topic, f"{{header.{key}}}")

    sources = []
    for name, setting, target in (
        ("users", "userDownTopic", {"user": "{key}", "inbox": False, "route": f"cable.{USER_KIND}"}),
        ("groups", "groupDownTopic", {"channel": "{key}", "metadata": {"cable.kind": str(GROUP_KIND)}}),
    ):
        topic = old.take(f"kafka.{setting}", "")
        if topic:
            sources.append({"name": f"cable-{name}", "topic": topic, "start": "latest", **target})
    if sources and sinks:
        old.notes.append(
            "kafka: relay delivers messages directly, and copies kinds 1 and 2 to the Up topics. If your back end "
            "forwards them to the Down topics, set `to: none` for both in `cable.kinds`, or they will arrive twice"
        )

    routes = _non_empty(sources=sources, sinks=list(sinks.values()))
    if not routes:
        old.notes.append("kafka: omitted, because no enabled route has a topic")
        return [], []
    copies = [{"kind": kind, "channel": sink["channel"]} for kind, sink in sinks.items()]
    return [{"kind": "kafka", "servers": servers, **routes}], copies


def _sink(kind: int, topic: str, key: str) -> Json:
    # Cable writes the kind as a single byte.
    headers = {"messageKind": chr(kind), "fromUser": "{user}"}
    return {"name": f"cable-{kind}", "channel": f"cable-copies.{kind}", "topic": topic, "key": key, "headers": headers}


def _required_permissions(destinations: set[str], copies: list[Json]) -> Json:
    """Return the permissions that the routes need. Cable's server lets its clients do nothing else."""
    return _non_empty(
        push=["**"] if "user" in destinations else [],
        publish=["**"] if "channel" in destinations else [copy["channel"] for copy in copies],
        broadcast=["cable.*"] if "all" in destinations else [],
    )


def _listener_access(method: str, secret: str, permit: Json) -> tuple[Json, Json]:
    """Translate Cable's authentication ``method`` to settings for a relay listener.

    Returns:
        Two dictionaries: settings for the listener itself, and settings for the listener's ``cable`` subsection, which
        holds the options of the Cable protocol. Both are empty unless ``method`` accepts every client or uses one
        shared password.
    """
    anonymous_access = {"anonymous": {"access": "public", "names": True, "permissions": permit}}
    if method == "pass":
        return anonymous_access, {"passwords": False}
    if method == "static" and secret:
        return (anonymous_access, {"shared_password": secret})
    return ({}, {})


def _convert_auth(old: ForeignConfig, method: str, secret: str, permit: Json) -> Json:
    old.drop("auth")
    if method == "jwt" and secret:
        issuer = hmac_issuer(secret, old.notes)
        issuer |= {"permissions": permit, "allow_any_audience": True, "require_expiry": False}
        old.notes.append(ENDLESS_TOKENS_NOTE)
        return {"jwt": [issuer]} | NO_ANONYMOUS_ACCESS
    if method == "pass" or (method == "static" and secret):
        clients = "any client" if method == "pass" else "any client that knows the password"
        key = "auth.method" if old.has("auth") else "listeners"
        old.notes.append(f"{key}: as before, {clients} may log in as any user")
    elif method != "redis":
        remedy = {
            "jwt": "add the secret to this file and import it again",
            "remote": "`auth.http` posts JSON to an auth webhook",
        }.get(method, "`auth.static` has a password for each user")
        old.notes.append(
            AccessNote(f"auth.method: no client can log in until you set one; {remedy} (docs/guides/authentication.md)")
        )
    return NO_ANONYMOUS_ACCESS


def _convert_redis(old: ForeignConfig, method: str, is_legacy: bool, permit: Json) -> Json:
    addresses = old.texts("redis.addresses")
    legacy_address = old.take("redis.address", "")
    if legacy_address:
        addresses.append(legacy_address)
        old.notes.append("redis.address: a user's channels are the hash `cable-user-join::USER`, as in later versions")
    if not old.take("redis.enabled", is_legacy and bool(addresses)):
        old.drop("redis")
        return {}

    first, *seeds = addresses or ["127.0.0.1:6379"]
    host, _, port = first.rpartition(":")
    if not port.isdecimal():
        raise ConfigError("redis: expected addresses of the form HOST:PORT")
    host = host.strip("[]").replace(":", "\\:") or "127.0.0.1"

    users: Json = {"join_prefix": old.take("redis.joinPrefix", "cable-user-join:"), "write": True}
    auth_prefix = old.take("redis.authPrefix", "cable-user-auth:")
    database = old.take("redis.db", 0)
    if method == "redis":
        users |= {"auth_prefix": auth_prefix, "permissions": permit}
    # With several addresses, Cable uses Redis Cluster, which has only database 0.
    return _non_empty(
        address=f"tcp:{host}:{port}",
        seeds=seeds,
        database=0 if seeds else database,
        password=old.take("redis.password", ""),
        users=users,
    )


def _take_size(old: ForeignConfig) -> tuple[str, int]:
    """Return the key under which the file gives the number of nodes, and that number."""
    sizes = {key: old.take(key, 1) for key in ("clusterSize", "initSize")}
    return max(sizes.items(), key=lambda item: item[1])


def _convert_cluster(old: ForeignConfig) -> Json:
    size_key, size = _take_size(old)
    if size <= 1:
        raise ConfigError("--raft: the file describes a single node; set clusterSize or initSize, or leave out --raft")
    port = old.take("peerPort", PEER_PORT)
    old.notes.append(
        f"{size_key}: the nodes 1 to {size} find each other at tcp:{port} on all interfaces, and found a Raft cluster, "
        "with one secret in RELAY_CLUSTER_SECRET. Each needs a data directory that lasts"
    )

    node_key = "brokerID" if old.has("brokerID") and not old.has("nodeId") else "nodeId"
    node = old.take(node_key, 0)
    if not 1 <= node <= size:
        node = 1
        old.notes.append(
            f"{node_key if old.has(node_key) else 'cluster.node'}: this file describes node 1; give each of the others "
            f"its own number up to {size}, for example in RELAY_CLUSTER__NODE"
        )
    old.drop("discovery", "the nodes use multicast; for etcd see docs/integrations/service-discovery.md")
    old.drop("peers", "the nodes use multicast; to list them, use `cluster.find`")
    return {
        "node": node,
        "size": size,
        "find": ["multicast"],
        "listen": f"tcp:{port}",
        "api": "auto",
        "secret": {"env": "RELAY_CLUSTER_SECRET"},
    }


def _convert_mesh(old: ForeignConfig) -> Json:
    size_key, size = _take_size(old)
    port = old.take("peerPort", PEER_PORT)
    old.drop("nodeId")
    old.drop("brokerID")
    if size <= 1:
        old.drop("discovery")
        return {}

    old.notes.append(
        f"{size_key}: nodes find each other as a mesh, at tcp:{port} on all interfaces, with one secret in "
        "RELAY_MESH_SECRET. A mesh has no Raft and no replication; for those, import again with --raft"
    )
    old.drop("discovery", "a mesh uses multicast; for etcd see docs/integrations/service-discovery.md")
    old.drop("peers", "a mesh uses multicast; to list the nodes, use `mesh.find`")
    return {"secret": {"env": "RELAY_MESH_SECRET"}, "listen": f"tcp:{port}"}


def _convert_log(old: ForeignConfig) -> Json:
    level = old.take("logger.level", old.take("logLevel", ""))
    is_json = old.take("logger.format", old.take("logFormat", "")) == "json"
    return _non_empty(level=LEVELS.get(level), format="json" if is_json else "")
