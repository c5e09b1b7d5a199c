"""Converts conventional listen addresses to Twisted endpoint strings."""

from __future__ import annotations

import re
from typing import Final

_ADDRESS: Final = re.compile(r"(?:(?P<scheme>\w+)://)?(?:(?P<host>\[[0-9a-fA-F:.]+\]|[\w.*-]*):)?(?P<port>\d{1,5})/?")
_WILDCARD_HOSTS: Final = ("", "*", "0.0.0.0", "::")


def endpoint_for(written: object, host: str = "") -> str:
    """Convert ``127.0.0.1:8080``, ``:8080``, ``http://[::1]:8080`` or ``8080`` to an endpoint string.

    ``host`` is used if the address has none. Returns "" if the address is not recognized.
    """
    match = _ADDRESS.fullmatch(str(written).strip())
    if match is None or isinstance(written, bool):
        return ""

    host = (match["host"] or host).strip("[]")
    if re.search("[A-Za-z]", host.replace("localhost", "")) and ":" not in host:
        return ""  # listeners need an IP address, not a host name
    host = host.replace("localhost", "127.0.0.1")

    kind = "tcp6" if ":" in host else "tcp"
    if match["scheme"] == "udp":
        return f"udp:{host or '0.0.0.0'}:{match['port']}"
    if host in _WILDCARD_HOSTS:
        return f"{kind}:{match['port']}"
    interface = host.replace(":", "\\:")
    return f"{kind}:{match['port']}:interface={interface}"
