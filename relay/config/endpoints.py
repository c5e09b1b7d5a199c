"""Converts conventional listen addresses to Twisted endpoint strings."""

from __future__ import annotations

import re
from typing import Final

_WRITTEN: Final = re.compile(r"(?:(?P<scheme>\w+)://)?(?:(?P<host>\[[0-9a-fA-F:.]+\]|[\w.*-]*):)?(?P<port>\d{1,5})/?")
_ALL: Final = ("", "*", "0.0.0.0", "::")


def endpoint_for(written: object, host: str = "") -> str:
    """Convert ``127.0.0.1:8080``, ``:8080``, ``http://[::1]:8080`` or ``8080`` to an endpoint string.

    ``host`` is used if the address has none. Returns "" if the address is not recognized.
    """
    found = _WRITTEN.fullmatch(str(written).strip())
    if found is None or isinstance(written, bool):
        return ""
    host = (found["host"] or host).strip("[]")
    if re.search("[A-Za-z]", host.replace("localhost", "")) and ":" not in host:
        return ""  # listeners need an IP address, not a host name
    host = host.replace("localhost", "127.0.0.1")
    kind = "tcp6" if ":" in host else "tcp"
    if found["scheme"] == "udp":
        return f"udp:{host or '0.0.0.0'}:{found['port']}"
    return f"{kind}:{found['port']}" + ("" if host in _ALL else f":interface={host.replace(':', chr(92) + ':')}")
