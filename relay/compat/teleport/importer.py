"""Converts the ``PeerConfig`` of a Teleport or erpc server to a relay configuration."""

from __future__ import annotations

from typing import Final

from relay.config.imports.source_file import ForeignConfig, Json, listen_address
from relay.errors import ConfigError

NETWORKS: Final = ("tcp", "tcp4", "tcp6", "unix", "unixpacket", "kcp", "udp", "udp4", "udp6", "quic")
ADDRESSES: Final = ("listen_address", "listen_port")
"""The settings that hold a server's listen address, in Teleport 3 and later. A peer without them is only a client."""


def imported(old: ForeignConfig) -> Json:
    """Return the equivalent relay configuration. Raises ``ConfigError`` if the file describes no server."""
    # Programs store each ``PeerConfig`` in a section with a name of their choice.
    prefixes = [key.removesuffix(name) for key in old.remaining() for name in ADDRESSES if key.split(".")[-1] == name]
    if not prefixes:
        raise ConfigError(f"there is no {' or '.join(ADDRESSES)}; is this the configuration of a Teleport server?")
    old.notes.append("the server's handlers must become relay's procedures; narrow `permissions` to their names")
    old.notes.append(
        "peers need no credentials; if your program checks them in a plugin, remove `anonymous` and set `teleport.auth`"
    )
    return {"listeners": [_listener(old, prefix) for prefix in dict.fromkeys(prefixes)]}


def _listener(old: ForeignConfig, prefix: str) -> Json:
    network = old.take(f"{prefix}network", "tcp")
    if network not in NETWORKS:
        raise ConfigError(f"{prefix}network: expected one of {', '.join(NETWORKS)}")
    host, number = old.take(f"{prefix}local_ip", "0.0.0.0"), old.take(f"{prefix}listen_port", 0)
    written = old.take(f"{prefix}listen_address", f"{host}:{number}")
    host, _, port = written.rpartition(":")
    anonymous = {"access": "public", "permissions": {"call": ["**"], "push": ["**"]}}
    found: Json = {"protocols": ["teleport"], "anonymous": anonymous}
    if network.startswith("unix"):
        address = f"{network}:" + written.replace(":", "\\:")
    elif not port.isdecimal():
        raise ConfigError(f"{prefix}listen_address: expected HOST:PORT")
    elif network.startswith("tcp"):
        address = listen_address(host, int(port), old.notes)
    else:
        address = f"udp:[{host.strip('[]')}]:{port}" if ":" in host else f"udp:{host or '0.0.0.0'}:{port}"
        kcp = {"transport": "kcp", "kcp": {"cipher": "null", "error_correction": "10/3"}}
        found |= {"transport": "quic"} if network == "quic" else kcp
    if certificate := old.take(f"{prefix}tls_cert_file", ""):
        found["tls"] = {"certificate": certificate, "key": old.take(f"{prefix}tls_key_file", "")}
    elif network == "quic":
        old.notes.append(f"{prefix}network: QUIC needs a certificate; add `tls` to the listener")
    else:
        old.notes.append(f"port {port or written}: if your program turns on TLS in its code, add `tls` to the listener")
    return {"address": address} | found
