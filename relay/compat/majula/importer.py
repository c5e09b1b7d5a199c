"""Converts the YAML file of a Majula node or signaling server to a relay configuration."""

from __future__ import annotations

from ipaddress import ip_network
from typing import Final

from relay.config.imports.defaults import NO_CONNECTION_LIMITS, UNLIMITED, differing_defaults
from relay.config.imports.source_file import ForeignConfig, Json, udp_listen_address
from relay.errors import ConfigError

KCP: Final = {"cipher": "null", "smux": False, "error_correction": "10/3"}
"""The kcp-go settings that Majula uses."""
ACCESS_SETTINGS: Final = {"auth": {"anonymous": {"enabled": False}}, "api": {"this_machine": "operate"}}
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.subscriptions_max": UNLIMITED,
    "timing.heartbeat_s": "not to ping clients",
}
_SIGNALING_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.frame_bytes_max": "set in its `websocket` section",
    "timing.heartbeat_s": "set in its `websocket` section",
}
KEY_NOTE: Final = (
    "programs on this machine may operate the node without a key (api.this_machine); others need one now: "
    "`relay key api NAME --role operate`"
)


def convert_settings(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file is not valid for Majula."""
    if old.parts("network"):
        return _convert_signaling_server(old)

    node = old.take("node_id", "")
    token = old.take("token", "")
    if not node or not token:
        raise ConfigError("there is no node_id and token, and no network; is this the configuration of Majula?")
    if token == "default_token":
        old.notes.append("token: this is the token of Majula's examples, which everybody knows; choose another")

    listeners, options = _convert_channels(old)
    for index in old.parts("majula_servers"):
        port = old.take(f"majula_servers.{index}.port", 0)
        listeners.append({"name": f"api-{port}", "address": f"tcp:{port}", "protocols": ["majula", "http"]})
    old.notes.append(f"majula_servers: {KEY_NOTE}")
    old.notes.append("majula_servers: other origins need `websocket.origins`; /frp and /map need the role admin")
    old.notes.append("channels: linked nodes reach only the addresses and files of `majula.targets` and `majula.files`")

    if old.take("signaling_server.enabled", False):
        options["signaling"] = {
            "url": old.take("signaling_server.url", ""),
            "udp_port": old.take("signaling_server.udp_port", 8081),
            "reconnect_s": old.seconds("signaling_server.reconnect_interval", "5s"),
            "heartbeat_s": _clamp(old.seconds("signaling_server.heartbeat_interval", "30s"), 2, 3600),
        }
        old.notes.append("signaling_server: these links use a random UDP port on all interfaces (`signaling.listen`)")
    old.drop("signaling_server")
    old.drop("raft", "relay cannot vote in these groups; join them as a learner, or keep its own keys in a `cluster`")
    settings = {"listeners": listeners, "majula": {"node": node, "token": token, **options}, **ACCESS_SETTINGS}
    old.notes += differing_defaults("Majula", _ORIGINAL_DEFAULTS, settings)
    return settings


def _convert_channels(old: ForeignConfig) -> tuple[list[Json], Json]:
    """Convert Majula's channels (its network links) to listeners and to options for the ``majula`` section."""
    listeners = []
    peers = []
    fragment_sizes = []
    idle_timeouts = []
    tls: Json = {}
    for index in old.parts("channels"):
        key = f"channels.{index}"
        kind = old.take(f"{key}.type", "")
        transport = "kcp" if old.take(f"{key}.protocol", "") == "kcp" else "tcp"
        fragment_sizes.append(old.take(f"{key}.{transport}.frame_size", 4096))
        idle_timeouts.append(old.take(f"{key}.{transport}.inactive_seconds", 10))

        if kind == "server":
            listeners.append(_convert_listener(old, key, transport))
        elif kind == "client":
            host, port = _host_and_port(old, f"{key}.remote_addr")
            files = _tls_files(old, key, transport)
            peers.append(f"{'tls' if files else transport}://{host or '127.0.0.1'}:{port}")
            if files:
                tls = tls or files
                old.notes.append(f"{key}.tcp.tls: relay verifies the other node's certificate; set `majula.tls.ca`")
                if files != tls:
                    old.notes.append(f"{key}.tcp.tls: relay presents the first channel's certificate to all nodes")
        else:
            raise ConfigError(f"{key}.type: expected server or client")

        old.drop(f"{key}.peer_id")
        old.drop(f"{key}.{transport}.send_queue_size", "the send buffer for a link is `slow.queue_bytes_max`")
        old.drop(f"{key}.{transport}.max_connections_per_sec", "`limits.accepts_per_s_max` is for all listeners")

    options: Json = {
        "peers": peers,
        "fragment_bytes": _clamp(min(fragment_sizes, default=4096), 64, 65_536),
        "idle_timeout_s": _clamp(max(idle_timeouts, default=10), 3, 3600),
    }
    if tls:
        options["tls"] = tls
    return listeners, options


def _clamp(value: float, lowest: int, highest: int) -> float:
    return min(max(value, lowest), highest)


def _tls_files(old: ForeignConfig, key: str, transport: str) -> Json:
    """Return a channel's certificate and key. As in Majula, a channel that lacks either does not use TLS."""
    files = {"certificate": old.take(f"{key}.tcp.tls.cert_file", ""), "key": old.take(f"{key}.tcp.tls.key_file", "")}
    if transport == "tcp" and all(files.values()):
        return files
    return {}


def _convert_listener(old: ForeignConfig, key: str, transport: str) -> Json:
    host, port = _host_and_port(old, f"{key}.listen_addr")
    listener: Json = {"address": _tcp_endpoint(host, port), "protocols": ["majula"]}
    if transport == "kcp":
        listener |= {"address": udp_listen_address(host, port, old.notes), "transport": "kcp", "kcp": dict(KCP)}
    else:
        files = _tls_files(old, key, transport)
        if files:
            listener["tls"] = files

    whitelist_key = f"{key}.{transport}.ip_whitelist"
    allowed = [_to_cidr(whitelist_key, entry) for entry in old.texts(whitelist_key)]
    if allowed:
        listener["allow"] = allowed
    return listener


def _convert_signaling_server(old: ForeignConfig) -> Json:
    host = old.take("network.host", "0.0.0.0")
    options = {
        "nodes_max": old.take("node_management.max_nodes", 1000),
        "offline_s": old.seconds("node_management.offline_timeout", "5m"),
    }
    listeners = [
        {
            "name": "signaling",
            "address": _tcp_endpoint(host, old.take("network.http_port", 8080)),
            "protocols": ["majula-signaling", "http"],
            "majula_signaling": options,
        },
        {
            "name": "addresses",
            "address": f"udp:{host}:{old.take('network.udp_port', 8081)}",
            "transport": "stun",
            "protocols": ["majula-signaling"],
        },
    ]

    old.notes.append(f"network: {KEY_NOTE}; nodes add ?api_key=KEY to their signaling_server.url")
    old.drop("server")
    old.drop("node_management.cleanup_interval")
    old.drop("websocket", "pings follow `timing.heartbeat_s`; sizes are in `limits`")
    old.drop("security", "pages of other origins need `websocket.origins`; rates are in `limits`")
    old.drop("monitoring", "Prometheus reads the metrics at /metrics")
    old.drop("logging", "use the `log` section")
    settings = {"listeners": listeners, **ACCESS_SETTINGS}
    old.notes += differing_defaults("Majula", _SIGNALING_DEFAULTS, settings)
    return settings


def _host_and_port(old: ForeignConfig, key: str) -> tuple[str, int]:
    host, colon, port = old.take(key, "").rpartition(":")
    if not colon or not (port.isascii() and port.isdecimal() and len(port) <= 5):
        raise ConfigError(f"{key}: expected HOST:PORT")
    if host == "localhost":
        host = "127.0.0.1"
    return host, int(port)


def _tcp_endpoint(host: str, port: int) -> str:
    if host in ("", "0.0.0.0"):
        return f"tcp:{port}"
    escaped_host = host.strip("[]").replace(":", "\\:")
    return f"{'tcp6' if ':' in host else 'tcp'}:{port}:interface={escaped_host}"


def _to_cidr(key: str, text: str) -> str:
    """Convert an allow-list entry to CIDR. Majula compares prefixes, so ``10.0.`` means ``10.0.0.0/16``."""
    parts = text.rstrip(".").split(".")
    if text.endswith(".") and len(parts) < 4:
        text = ".".join([*parts, "0", "0", "0"][:4]) + f"/{8 * len(parts)}"
    try:
        return str(ip_network(text, strict=False))
    except ValueError:
        raise ConfigError(f"{key}: expected addresses, or networks such as 10.0.0.0/8; got {text!r}") from None
