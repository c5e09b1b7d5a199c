"""Builds PROXY protocol headers, which pass an external client's address to the service behind a tunnel.

Source: haproxy's doc/proxy-protocol.txt, sections 2.1 and 2.2. ``relay.protocols.proxy_protocol`` is the parser.
"""

from __future__ import annotations

from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final

from relay.wire.tunnels.frames import StreamOpenInfo

V2_SIGNATURE: Final = b"\r\n\r\n\x00\r\nQUIT\n"
_V2_LOCAL: Final = b"\x20\x00\x00\x00"
_V2_PROXY_TCP4: Final = b"\x21\x11"
_V2_PROXY_TCP6: Final = b"\x21\x21"


def header(version: int, opening: StreamOpenInfo) -> bytes:
    """Build a version 1 or 2 header. If an address is unknown, use the UNKNOWN or LOCAL form."""
    try:
        source = ip_address(opening.host.partition("%")[0])
        target = ip_address(opening.to_host.partition("%")[0])
    except ValueError:
        return b"PROXY UNKNOWN\r\n" if version == 1 else V2_SIGNATURE + _V2_LOCAL
    if source.version != target.version:
        source = _as_version_6(source)
        target = _as_version_6(target)

    if version == 1:
        return f"PROXY TCP{source.version} {source} {target} {opening.port} {opening.to_port}\r\n".encode()
    body = source.packed + target.packed + opening.port.to_bytes(2) + opening.to_port.to_bytes(2)
    command = _V2_PROXY_TCP4 if source.version == 4 else _V2_PROXY_TCP6
    return V2_SIGNATURE + command + len(body).to_bytes(2) + body


def _as_version_6(address: IPv4Address | IPv6Address) -> IPv6Address:
    return address if isinstance(address, IPv6Address) else IPv6Address(f"::ffff:{address}")
