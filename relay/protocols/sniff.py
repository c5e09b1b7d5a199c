"""Which protocol a connection speaks, told by its first bytes.

====================  =====================================  ===================================================
name                  first bytes                            source
====================  =====================================  ===================================================
``tls``               16 03                                  a TLS handshake record (RFC 8446 section 5.1)
``relay.binary``      D2 52 4C 59 (``D2 'RLY'``)             docs/protocol.md section 1
``relay.secure``      D2 52 4C 53 (``D2 'RLS'``)             docs/secure.md
``relay.tunnel``      D2 52 4C 54 (``D2 'RLT'``)             docs/tunnels.md
``relay.json``        7B (``{``)                             docs/protocol.md section 1
``wamp.raw…``         7F and a byte of limit and form        RawSocket (https://wamp-proto.org)
``mqtt``              10                                     CONNECT (MQTT 5 section 3.1)
``http``              an HTTP method and a space             RFC 9110 section 9.1
``proxy``             a capital letter                       any method of HTTP
``stun``              00                                     a request (RFC 8489 section 5)
``grpc``              ``PRI * HTTP/2.0``                     RFC 9113 section 3.4
====================  =====================================  ===================================================

Those of relay's and of all other dialects are in ``relay.dialects.registry``; here are those that carry them. No prefix
of one protocol is a prefix of another on the same listener, so the first that fits is the only one; but a protocol
with any first bytes is asked last, and is what the others are not.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from relay.dialects.registry import GRPC, GRPC_FIRST, HTTP_METHODS, PROXY, PROXY_FIRST, ROWS
from relay.wire import secure
from relay.wire.tunnels import frames

TLS: Final = "tls"
RELAY_SECURE: Final = "relay.secure"
RELAY_TUNNEL: Final = "relay.tunnel"
HTTP: Final = "http"
STUN: Final = "stun"
UNKNOWN: Final = ""

SNIFF_BYTES_MAX: Final = 16
"""More than this is never needed; no prefix is longer."""

PREFIXES: Final[dict[str, tuple[bytes, ...]]] = {
    TLS: (b"\x16\x03",),
    RELAY_SECURE: (secure.PREFACE,),
    RELAY_TUNNEL: (frames.PREFACE,),
    HTTP: HTTP_METHODS,
    GRPC: (GRPC_FIRST,),
}
_ALL: Final = {**PREFIXES, PROXY: PROXY_FIRST, STUN: (b"\x00",)}
"""The proxy's are beginnings of HTTP's and gRPC's: no listener has both. STUN is alone on its listeners."""


def sniff(data: bytes, allowed: Collection[str]) -> str | None:
    """The name of the protocol among ``allowed`` whose prefix ``data`` begins with.

    None: too few bytes to tell. ``UNKNOWN``: none of them, whatever follows. Looks at 16 bytes at most.
    """
    undecided = False
    for name in allowed:
        prefixes = _ALL.get(name) or ROWS[name].first
        if data.startswith(prefixes):
            return None if undecided else name
        if len(data) < SNIFF_BYTES_MAX and not undecided:
            undecided = any(each.startswith(data) for each in prefixes)
    return None if undecided else UNKNOWN
