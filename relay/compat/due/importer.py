"""Converts a gateway's ``etc.toml`` from the "due" game server framework to a relay configuration."""

from __future__ import annotations

import re
from typing import Final

from relay.config.imports.defaults import (
    NO_CONNECTION_LIMITS,
    UNLIMITED,
    differing_defaults,
)
from relay.config.imports.source_file import (
    CLOSED,
    WEBSOCKET_ONLY,
    AccessNote,
    ForeignConfig,
    Json,
    listen_address,
    udp_listen_address,
)
from relay.errors import ConfigError

NETWORKS: Final = ("tcp", "ws", "kcp")
_CONNECTIONS_DEFAULT: Final = 5000
_HEARTBEAT_S_DEFAULT: Final = 10
_DAY_S: Final = 86_400
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.deadline_s_default": UNLIMITED,
    "limits.subscriptions_max": UNLIMITED,
    "limits.frame_bytes_max": "5000 for the payloads that it sends",
}
PACKET_SETTINGS: Final = {
    "byteOrder": ("byte_order", "big"),
    "routeBytes": ("route_bytes", 2),
    "seqBytes": ("seq_bytes", 2),
    "heartbeatTime": ("heartbeat_time", False),
}


def convert_settings(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file is not valid for a due gateway."""
    packet = {name: old.take(f"packet.{key}", default) for key, (name, default) in PACKET_SETTINGS.items()}
    packet["byte_order"] = "little" if str(packet["byte_order"]).lower() == "little" else "big"
    networks = [network for network in NETWORKS if old.has(f"network.{network}.server")]
    if not networks:
        raise ConfigError("there is no network.tcp.server, ws or kcp; is this the configuration of a gate of due?")

    connections = sum(_connection_limit(old, network) for network in networks)
    listeners = {network: _convert_listener(old, network, packet) for network in networks}
    if "tcp" in listeners and "ws" in listeners and listeners["tcp"]["address"] == listeners["ws"]["address"]:
        del listeners["tcp"]
        listeners["ws"]["websocket"]["required"] = False
        old.notes.append("network.tcp.server: it has the same address as ws, so the listener `ws` serves both")

    if len(networks) > 1:
        old.notes.append("maxConnNum: the sum of the servers' limits applies to all listeners together")
    old.notes.append("auth: clients of due are anonymous until a handler binds them; they may call `due.*` alone")
    old.drop("packet.bufferBytes", "the largest frame is `limits.frame_bytes_max`")
    for key in ("cluster", "locate", "registry", "transport"):
        old.drop(key, "routes are procedures of handlers or clients; `due_cluster` connects existing due nodes")
    old.drop("eventbus", "brokers are in docs/integrations/brokers.md")
    old.drop("log", "use the `log` section; for cloud log services, see docs/deployment/log-export.md")
    old.drop("crypto", "if the clients encrypt their payloads, set `due.encryptor` on the listeners")

    auth = {"allow_anonymous": True, "anonymous": {"names": False, "permissions": {"call": ["due.*"]}}}
    settings = {"listeners": list(listeners.values()), "auth": auth, "limits": {"connections_max": connections}}
    old.notes += differing_defaults("due", _ORIGINAL_DEFAULTS, settings)
    return settings


def _connection_limit(old: ForeignConfig, network: str) -> int:
    limit = old.take(f"network.{network}.server.maxConnNum", 0)
    return limit if limit > 0 else _CONNECTIONS_DEFAULT


def _take_seconds(old: ForeignConfig, key: str, default_s: float) -> float:
    """Consume a duration. Unlike Go's durations, due's may have capital letters and days."""
    text = old.take(key, "").lower()
    if not text or text.startswith("-"):
        return default_s
    text = re.sub(r"([0-9]+(?:\.[0-9]+)?)d", lambda days: f"{float(days[1]) * _DAY_S:f}s", text)
    return old.parse_duration(key, text)


def _convert_heartbeat(old: ForeignConfig, server_key: str) -> Json:
    mechanism = old.take(f"{server_key}.heartbeatMechanism", "resp")
    key = f"{server_key}.heartbeatInterval"
    interval_s = _take_seconds(old, key, _HEARTBEAT_S_DEFAULT)
    if not interval_s:
        old.notes.append(f"{key}: relay cannot turn heartbeats off, so the interval is one day")
        interval_s = _DAY_S
    return {"heartbeat": "tick" if mechanism == "tick" else "resp", "heartbeat_s": interval_s}


def _convert_origins(old: ForeignConfig, key: str) -> Json:
    """Return the ``websocket`` settings that restrict the origins.

    due compares the Origin header literally. ``*`` is a wildcard only on its own, and "" matches a missing header.
    """
    if not old.has(key):
        return {}
    listed = old.texts(key, keep_empty=True)
    if "*" in listed:
        return {}
    origins = [origin for origin in listed if origin and "*" not in origin]
    return {"origins": origins, "same_origin": False, "origin_required": "" not in listed}


def _convert_listener(old: ForeignConfig, network: str, packet: Json) -> Json:
    key = f"network.{network}.server"
    host, _, port = old.take(f"{key}.addr", ":3553").rpartition(":")
    if not port.isdecimal():
        raise ConfigError(f"{key}.addr: expected HOST:PORT")

    options = packet | _convert_heartbeat(old, key)
    options["bind_timeout_s"] = _take_seconds(old, f"{key}.authorizeTimeout", default_s=0)
    make_address = udp_listen_address if network == "kcp" else listen_address
    address = make_address(host, int(port), old.notes)
    listener: Json = {"name": network, "address": address, "protocols": ["due"], "due": options}

    if network == "kcp":
        kcp = {"cipher": "null", "smux": False, "error_correction": "off", "mtu": old.take(f"{key}.mtu", 1400)}
        return listener | {"transport": "kcp", "kcp": kcp}
    if network == "ws":
        websocket = WEBSOCKET_ONLY | _convert_origins(old, f"{key}.origins")
        websocket["path"] = old.take(f"{key}.path", "/")
        listener |= {"protocols": ["due", "websocket"], "websocket": websocket}
        if not websocket["origins"] and websocket["origin_required"]:
            old.notes.append(AccessNote(f"{key}.origins: no origin can match, so the listener is closed (see `deny`)"))
            listener |= CLOSED

    tls = {"certificate": old.take(f"{key}.certFile", ""), "key": old.take(f"{key}.keyFile", "")}
    if any(tls.values()):
        listener["tls"] = tls
    return listener
