"""Where a client is: on this machine or not, and behind proxies that are trusted, its address.

A client is **on this machine** when all of it says so; anonymous sessions, ``/metrics`` and whatever else is for this
machine only ask ``ClientAddressResolver``:

    the connection   comes from a loopback address or over a Unix socket, without a PROXY header of another client
    Host             is ``localhost`` or a loopback address, so that no site's own name leads here (DNS rebinding)
    proxies          have left none of the headers in ``PROXY_HEADERS``
    Origin           is absent, or that of the node's own page, or of a page on this machine that the listener allows

A proxy on this machine that sends neither the client's Host nor one of those headers (nginx does unless it is told)
cannot be seen from here: ``docs/proxies.md`` has the configuration that such a proxy needs.

**The address** of a client is its connection's, unless that is a trusted proxy's (``Proxies``). Then the header that
the proxies write is read from its end, where the nearest one has written, up to the first address that is no trusted
proxy's. What stands before it is the client's own word, and not looked at.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Final

import attrs

from relay.config import Proxies
from relay.http.origin import allows, names_this_machine, same_host
from relay.util.addresses import NetworkFilter, is_loopback

Headers = Sequence[tuple[bytes, bytes]]
"""Names, in lower case, and values of a request's headers, in their order."""

PROXY_HEADERS: Final = frozenset((
    b"via", b"forwarded", b"x-real-ip", b"x-client-ip", b"x-cluster-client-ip", b"x-original-forwarded-for",
    b"x-original-host", b"x-envoy-external-address", b"x-proxyuser-ip", b"true-client-ip", b"cf-connecting-ip",
    b"fastly-client-ip", b"cdn-loop",
))  # fmt: skip
"""Headers that only proxies write; so are all that begin with ``X_FORWARDED``."""
X_FORWARDED: Final = b"x-forwarded"

UNIX_SOCKET: Final = "127.0.0.1"
"""What a Unix socket's peer counts as in the networks of trusted proxies."""


@attrs.frozen
class ClientAddress:
    """``address`` is '' for a program that came over a Unix socket. ``local``: on this machine."""

    address: str
    local: bool


class ClientAddressResolver:
    """Finds the clients of one listener. ``pages``: its allowed origins, as in ``websocket.origins``."""

    def __init__(self, proxies: Proxies, pages: Iterable[str] = ()) -> None:
        self._trusted = NetworkFilter(allow=proxies.trusted) if proxies.trusted else None
        self._header = proxies.header.encode()
        self._hops_max = proxies.hops_max
        self._pages = tuple(pages)

    def client(self, address: str, headers: Headers, local: bool = True) -> ClientAddress:
        """Who sent a request with ``headers`` over a connection from ``address`` ('' for a Unix socket).

        ``local`` False: it is known to be on another machine, whatever its address; a PROXY header said so.
        """
        local = local and on_this_machine(address, headers, self._pages)
        return ClientAddress(self._behind(address, headers) if self.trusts(address) else address, local)

    def trusts(self, address: str) -> bool:
        """Whether ``address`` is that of a proxy whose word for its clients is taken."""
        return self._trusted is not None and self._trusted.admits(address or UNIX_SOCKET)

    def _behind(self, address: str, headers: Headers) -> str:
        """The client for whom the trusted proxy at ``address`` speaks; itself, when it does not say."""
        said = b",".join(value for name, value in headers if name == self._header)
        read = _forwarded if self._header == b"forwarded" else _address
        for word in reversed(said.split(b",")[-self._hops_max :]):
            before = read(word.decode("latin-1"))
            if before is None:
                break
            address = before
            if not self.trusts(address):
                break
        return address


def on_this_machine(address: str, headers: Headers | None, pages: Iterable[str] = ()) -> bool:
    """Whether a client is on this machine, as the module says.

    ``headers`` None: the connection does not speak HTTP, its address is all that is known. ``pages``: allowed origins.
    """
    if not is_loopback(address):
        return False
    if headers is None:
        return True
    names = [name for name, _ in headers]
    # Looked for in all names at once: this is asked for every request. No name has a space.
    if not PROXY_HEADERS.isdisjoint(names) or b" " + X_FORWARDED in b" " + b" ".join(names):
        return False
    if names.count(b"host") != 1:
        return False
    host = headers[names.index(b"host")][1].decode("latin-1")
    if not names_this_machine(host):
        return False
    return b"origin" not in names or all(
        _is_own(value.decode("latin-1"), host, pages) for name, value in headers if name == b"origin"
    )


def _is_own(origin: str, host: str, pages: Iterable[str]) -> bool:
    """Whether ``origin`` is the node's own page, or one on this machine that is allowed to connect."""
    if same_host(origin, host):
        return True
    return names_this_machine(origin.partition("://")[2]) and allows(pages, origin, host)


def _address(word: str) -> str | None:
    """The address in ``192.0.2.7``, ``192.0.2.7:4711``, ``2001:db8::1`` or ``[2001:db8::1]:4711``; None for others."""
    text = word.strip(" \t")
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]
    try:
        found = ipaddress.ip_address(text)
    except ValueError:
        return None
    if isinstance(found, ipaddress.IPv6Address):
        if found.scope_id is not None:
            return None
        return str(found.ipv4_mapped or found)
    return str(found)


def _forwarded(element: str) -> str | None:
    """The address in one element of a ``Forwarded`` header (RFC 7239 section 4): ``for="[2001:db8::1]:4711";proto=…``.

    A comma inside of quotes parts elements here, too: no address has one, and so nothing that a client wrote before it
    reaches into the element of a proxy.
    """
    found = [value for name, _, value in (pair.partition("=") for pair in element.split(";")) if _is_for(name)]
    return _address(found[0].strip(" \t").strip('"')) if len(found) == 1 else None


def _is_for(name: str) -> bool:
    return name.strip(" \t").lower() == "for"
