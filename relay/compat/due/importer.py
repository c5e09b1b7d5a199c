"""Converts a gateway's ``etc.toml`` from the "due" game server framework to a relay configuration."""

from __future__ import annotations

from typing import Final

from relay.config.imports.source_file import ForeignConfig, Json
from relay.errors import ConfigError

NETWORKS: Final = ("tcp", "ws", "kcp")
PACKET_SETTINGS: Final = {
    "byteOrder": ("byte_order", "big"),
    "routeBytes": ("route_bytes", 2),
    "seqBytes": ("seq_bytes", 2),
    "heartbeatTime": ("heartbeat_time", False),
}


def convert_settings(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file is not valid for a due gateway."""
    packet = {name: old.take(f"packet.{key}", default) for key, (name, default) in PACKET_SETTINGS.items()}
    networks = [network for network in NETWORKS if old.parts(f"network.{network}.server")]
    if not networks:
        raise ConfigError("there is no network.tcp.server, ws or kcp; is this the configuration of a gate of due?")

    connections = sum(old.take(f"network.{network}.server.maxConnNum", 5000) for network in networks)
    listeners = {network: _convert_listener(old, network, packet) for network in networks}
    if "tcp" in listeners and "ws" in listeners and listeners["tcp"]["address"] == listeners["ws"]["address"]:
        del listeners["tcp"]
        old.notes.append("network.tcp.server: it has the same address as ws, so the listener `ws` serves both")

    old.notes.append("auth: clients of due are anonymous until a handler binds them; they may call `due.*` alone")
    old.drop("packet.bufferBytes", "the largest frame is `limits.frame_bytes_max`")
    for key in ("cluster", "locate", "registry", "transport"):
        old.drop(key, "routes are procedures of handlers or clients; `due_cluster` connects existing due nodes")
    old.drop("eventbus", "brokers are in docs/integrations/brokers.md")
    old.drop("log", "use the `log` section; for cloud log services, see docs/deployment/log-export.md")
    old.drop("crypto", "if the clients encrypt their payloads, set `due.encryptor` on the listeners")

    auth = {"allow_anonymous": True, "anonymous": {"names": False, "permissions": {"call": ["due.*"]}}}
    return {"listeners": list(listeners.values()), "auth": auth, "limits": {"connections_max": connections}}


def _convert_listener(old: ForeignConfig, network: str, packet: Json) -> Json:
    key = f"network.{network}.server"
    host, _, port = old.take(f"{key}.addr", ":3553").rpartition(":")
    options = packet | {
        "heartbeat": old.take(f"{key}.heartbeatMechanism", "resp"),
        "heartbeat_s": old.seconds(f"{key}.heartbeatInterval", "10s"),
    }
    address = f"tcp:{port}:interface={host}" if host else f"tcp:{port}"
    listener: Json = {"name": network, "address": address, "protocols": ["due"], "due": options}

    if network == "kcp":
        kcp = {"cipher": "null", "smux": False, "error_correction": "off", "mtu": old.take(f"{key}.mtu", 1400)}
        return listener | {"address": f"udp:{host or '0.0.0.0'}:{port}", "transport": "kcp", "kcp": kcp}
    if network == "ws":
        websocket = {"path": old.take(f"{key}.path", "/"), "origins": old.texts(f"{key}.origins") or ["*"]}
        listener |= {"protocols": ["due", "websocket"], "websocket": websocket}

    tls = {"certificate": old.take(f"{key}.certFile", ""), "key": old.take(f"{key}.keyFile", "")}
    if any(tls.values()):
        listener["tls"] = tls
    return listener
