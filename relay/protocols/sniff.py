"""Identifies a connection's protocol from its first bytes.

    tls            16 03                       a TLS handshake record (RFC 8446 section 5.1)
    relay.binary   D2 52 4C 59 (D2 'RLY')      docs/reference/protocol.md section 1
    relay.secure   D2 52 4C 53 (D2 'RLS')      docs/integrations/secure-channel.md
    relay.tunnel   D2 52 4C 54 (D2 'RLT')      docs/reference/service-protocols.md
    relay.json     7B ({)                      docs/reference/protocol.md section 1
    wamp.raw…      7F and one byte of options  RawSocket (https://wamp-proto.org)
    mqtt           10                          CONNECT (MQTT 5 section 3.1)
    http           a method and a space        RFC 9110 section 9.1
    proxy          a capital letter            any HTTP method
    stun           00                          a request (RFC 8489 section 5)
    grpc           PRI * HTTP/2.0              RFC 9113 section 3.4

The prefixes of client protocols are defined in ``relay.dialects.registry``. This module defines those of lower layers,
such as TLS. Among the protocols of one listener, no prefix is the start of another prefix, so at most one can match. A
protocol that accepts any bytes is tried last. Up to two empty lines may precede an HTTP request (RFC 9112 section 2.2).
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from relay.dialects.registry import GRPC, GRPC_FIRST, HTTP_METHODS, PROXY, PROXY_FIRST, SPECS_BY_NAME
from relay.wire import secure
from relay.wire.tunnels import frames

TLS: Final = "tls"
RELAY_SECURE: Final = "relay.secure"
RELAY_TUNNEL: Final = "relay.tunnel"
HTTP: Final = "http"
STUN: Final = "stun"
UNKNOWN: Final = ""

SNIFF_BYTES_MAX: Final = 16
"""The most bytes needed for a decision. No prefix is longer."""


def _with_empty_lines(prefixes: tuple[bytes, ...]) -> tuple[bytes, ...]:
    return tuple(lines + prefix for lines in (b"", b"\r\n", b"\r\n\r\n") for prefix in prefixes)


PREFIXES: Final[dict[str, tuple[bytes, ...]]] = {
    TLS: (b"\x16\x03",),
    RELAY_SECURE: (secure.PREFACE,),
    RELAY_TUNNEL: (frames.PREFACE,),
    HTTP: _with_empty_lines(HTTP_METHODS),
    GRPC: (GRPC_FIRST,),
}
_ALL: Final = {**PREFIXES, PROXY: _with_empty_lines(PROXY_FIRST), STUN: (b"\x00",)}
"""The prefixes of all protocols.

The prefixes of ``proxy`` overlap those of HTTP and gRPC, so a listener that has ``proxy`` can have neither HTTP nor
gRPC. STUN always has a listener of its own.
"""


def sniff(data: bytes, allowed: Collection[str]) -> str | None:
    """Return the protocol in ``allowed`` that ``data`` starts with, looking at no more than 16 bytes.

    Returns:
        The protocol's name, None if more bytes are needed, or ``UNKNOWN`` if nothing can match.
    """
    needs_more_bytes = False
    for name in allowed:
        prefixes = _ALL.get(name) or SPECS_BY_NAME[name].first
        if data.startswith(prefixes):
            return None if needs_more_bytes else name
        if len(data) < SNIFF_BYTES_MAX and not needs_more_bytes:
            needs_more_bytes = any(prefix.startswith(data) for prefix in prefixes)
    return None if needs_more_bytes else UNKNOWN
