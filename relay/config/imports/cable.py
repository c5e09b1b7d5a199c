"""Converts Cable's ``config.yaml`` to a relay configuration."""

from __future__ import annotations

import json
from typing import Final

from relay.config.imports.source_file import ForeignConfig, Json
from relay.errors import ConfigError

PORTS: Final = {"tcp": 1883, "tls": 1884, "udp": 1885, "ws": 1881, "wss": 1882, "quic": 1886}
SECRET_BYTES_MIN: Final = 32
NOBODY: Final = {"anonymous": {"enabled": False}}


def imported(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file is not valid for Cable."""
    if not old.parts("listeners"):
        raise ConfigError("there are no listeners; is this the configuration of Cable?")
    method = old.take("auth.method", "pass")
    options: Json = {"kinds": _kinds(old)} | ({"passwords": False} if method == "pass" else {})
    listeners = []
    for key in [f"listeners.{each}" for each in old.parts("listeners")]:
        listener = _listener(old, key, options)
        if old.take(f"{key}.autoStart", True):
            listeners.append(listener)
        else:
            old.notes.append(f"{key}: omitted because autoStart is false; to enable it, add {json.dumps(listener)}")
    for key, port, carrier in (("httpPort", 1888, "http"), ("grpcPort", 1887, "grpc")):
        place = {"name": f"api-{carrier}", "address": f"tcp:{old.take(key, port)}"}
        listeners.append(place | {"protocols": ["cable", carrier], "cable": options})
    old.notes.append("httpPort, grpcPort: back ends need a key now; `relay key api NAME --role operate` makes one")
    found: Json = {"listeners": listeners, "auth": _auth(old, method)} | _redis(old, method)
    if old.take("clusterSize", 1) > 1:
        found["mesh"] = {"secret": {"env": "RELAY_MESH_SECRET"}, "listen": f"tcp:{old.take('peerPort', 4567)}"}
        old.notes.append("clusterSize: nodes find each other as a mesh, with one secret in RELAY_MESH_SECRET")
        old.drop("discovery", "a mesh uses multicast; for etcd see docs/integrations/service-discovery.md")
    for key in ("nodeId", "peerPort", "discovery"):
        old.drop(key)
    old.drop("kafka", "to write to Kafka, add a sink to `bridges`: docs/integrations/brokers.md")
    old.drop("trace", "spans go by OTLP over HTTP, to `tracing.url`")
    old.drop("metrics", "Prometheus reads them at /metrics")
    old.drop("logger", "use the `log` section")
    return found


def _listener(old: ForeignConfig, key: str, options: Json) -> Json:
    network = old.take(f"{key}.network", "")
    if network not in PORTS:
        raise ConfigError(f"{key}.network: expected one of {', '.join(PORTS)}")
    port = old.take(f"{key}.port", PORTS[network])
    found: Json = {"name": f"{network}-{port}", "address": f"tcp:{port}", "protocols": ["cable"], "cable": options}
    if network in ("ws", "wss"):
        found |= {"protocols": ["cable", "websocket"], "websocket": {"origins": ["*"]}}
    elif network in ("udp", "quic"):
        found |= {"address": f"udp:0.0.0.0:{port}", "transport": network}
    if network in ("tls", "wss", "quic"):
        found["tls"] = {"certificate": old.take(f"{key}.tls.certFile", ""), "key": old.take(f"{key}.tls.keyFile", "")}
    old.drop(f"{key}.queueSize", "the send buffer for a client is `slow.queue_bytes_max`")
    return found


def _kinds(old: ForeignConfig) -> list[Json]:
    found = []
    for kind in old.parts("messageRoute"):
        key = f"messageRoute.{kind}"
        to = old.take(f"{key}.resendType", "none")
        if not kind.isdecimal():
            raise ConfigError(f"{key}: a kind must be a number")
        found.append({"kind": int(kind), "to": to if old.take(f"{key}.enabled", False) else "none"})
        old.drop(f"{key}.kafkaTopic", "to write to Kafka, add a sink to `bridges`: docs/integrations/brokers.md")
    return found or [{"kind": 0, "to": "none"}]


def _auth(old: ForeignConfig, method: str) -> Json:
    secret = old.take("auth.secret", "")
    old.drop("auth")
    if method == "pass":
        old.notes.append("auth.method: as before, any client may log in as any user")
        return {"allow_anonymous": True}
    if method == "jwt" and len(secret.encode()) >= SECRET_BYTES_MIN:
        return {"jwt": [{"algorithms": ["HS256"], "secret": secret}]}
    if method != "redis":
        cure = {
            "jwt": f"a secret of `auth.jwt` has at least {SECRET_BYTES_MIN} bytes",
            "remote": "`auth.http` posts JSON to an auth webhook",
        }.get(method, "`auth.static` has a password for each user")
        old.notes.append(f"auth.method: no client can log in until you set one; {cure} (docs/guides/authentication.md)")
    return NOBODY


def _redis(old: ForeignConfig, method: str) -> Json:
    if not old.take("redis.enabled", False):
        old.drop("redis")
        return {}
    first, *others = old.texts("redis.addresses") or ["127.0.0.1:6379"]
    users = {"join_prefix": old.take("redis.joinPrefix", "cable-user-join:")}
    passwords = old.take("redis.authPrefix", "cable-user-auth:")
    if method == "redis":
        users["auth_prefix"] = passwords
    given = {"seeds": others, "database": old.take("redis.db", 0), "password": old.take("redis.password", "")}
    return {"redis": {"address": f"tcp:{first}", **{k: v for k, v in given.items() if v}, "users": users}}
