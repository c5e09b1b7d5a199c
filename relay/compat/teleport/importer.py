"""Converts the ``PeerConfig`` of a Teleport or erpc server to a relay configuration."""

from __future__ import annotations

from typing import Final

from relay.config.imports.defaults import NO_CONNECTION_LIMITS, UNLIMITED, differing_defaults
from relay.config.imports.source_file import AccessNote, ForeignConfig, Json, listen_address, udp_listen_address
from relay.errors import ConfigError

NETWORKS: Final = ("tcp", "tcp4", "tcp6", "unix", "unixpacket", "kcp", "udp", "udp4", "udp6", "quic")
_ORIGINAL_DEFAULTS: Final = {
    **NO_CONNECTION_LIMITS,
    "limits.deadline_s_default": UNLIMITED,
    "limits.frame_bytes_max": "1 GiB",
}
ADDRESS_SETTINGS: Final = ("listen_address", "listen_port")
"""The settings that hold a server's listen address, in Teleport 3 and later. A peer without them is only a client."""


def convert_settings(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file describes no server."""
    # Programs store each ``PeerConfig`` in a section with a name of their choice.
    prefixes = []
    for key in old.remaining():
        name = key.rpartition(".")[2]
        if name in ADDRESS_SETTINGS:
            prefixes.append(key.removesuffix(name))
    if not prefixes:
        raise ConfigError(
            f"there is no {' or '.join(ADDRESS_SETTINGS)}; is this the configuration of a Teleport server?"
        )

    old.notes.append("the server's handlers must become relay's procedures; narrow `permissions` to their names")
    old.notes.append(
        "peers need no credentials; if your program checks them in a plugin, remove `anonymous` and set `teleport.auth`"
    )
    settings = {"listeners": [_convert_listener(old, prefix) for prefix in dict.fromkeys(prefixes)]}
    old.notes += differing_defaults("Teleport", _ORIGINAL_DEFAULTS, settings)
    return settings


def _convert_listener(old: ForeignConfig, prefix: str) -> Json:
    network = old.take(f"{prefix}network", "tcp")
    if network not in NETWORKS:
        raise ConfigError(f"{prefix}network: expected one of {', '.join(NETWORKS)}")

    if old.seconds(f"{prefix}default_session_age", "0") > 0:
        old.notes.append(AccessNote(f"{prefix}default_session_age: anonymous sessions do not expire; use tokens"))

    host = old.take(f"{prefix}local_ip", "0.0.0.0")
    listen_port = old.take(f"{prefix}listen_port", 0)
    old_address = old.take(f"{prefix}listen_address", f"{host}:{listen_port}")
    host, _, port = old_address.rpartition(":")
    if network in ("tcp6", "udp6") and host in ("", "0.0.0.0"):
        host = "::"

    anonymous = {"access": "public", "permissions": {"call": ["**"], "push": ["**"]}}
    listener: Json = {"protocols": ["teleport"], "anonymous": anonymous}
    if network.startswith("unix"):
        address = f"{network}:" + old_address.replace(":", "\\:")
    elif not port.isdecimal():
        raise ConfigError(f"{prefix}listen_address: expected HOST:PORT")
    elif network.startswith("tcp"):
        address = listen_address(host, int(port), old.notes)
    else:
        address = udp_listen_address(host, int(port), old.notes)
        if network == "quic":
            listener["transport"] = "quic"
        else:
            listener |= {"transport": "kcp", "kcp": {"cipher": "null", "error_correction": "10/3"}}

    certificate = old.take(f"{prefix}tls_cert_file", "")
    if certificate:
        listener["tls"] = {"certificate": certificate, "key": old.take(f"{prefix}tls_key_file", "")}
    elif network == "quic":
        old.notes.append(f"{prefix}network: QUIC needs a certificate; add `tls` to the listener")
    else:
        old.notes.append(
            f"port {port or old_address}: if your program turns on TLS in its code, add `tls` to the listener"
        )
    return {"address": address} | listener
