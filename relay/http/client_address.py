"""Determines an HTTP client's address behind trusted proxies, and whether the client is local.

Anonymous sessions, ``/metrics`` and other local-only features rely on ``ClientAddressResolver``. A client is local only
if all of these conditions hold:

- The connection is from a loopback address or a Unix socket, and no PROXY protocol header names another client.
- The Host header is ``localhost`` or a loopback address. This condition prevents DNS rebinding attacks.
- None of the ``PROXY_HEADERS`` is present.
- If there is an Origin header, it names the node itself or a local origin that the listener allows.
- If there is no Origin header, the other headers do not suggest that a page from another origin caused the request, for
  example by loading an image.

A proxy on the same host can be detected only if it forwards the client's Host header or adds one of the
``PROXY_HEADERS``. By default, nginx does neither, so all of its clients would appear to be local.
``docs/deployment/load-balancers.md`` shows how to configure such a proxy.

A client's address is that of its connection, unless the connection comes from a trusted proxy (``Proxies``). In that
case, the addresses in the forwarding header (such as X-Forwarded-For) are read from right to left. The first one that
is not a trusted proxy is the client's. Anything further left was supplied by the client, and is ignored.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Sequence
from typing import Final

import attrs
from twisted.logger import Logger

from relay.config import Proxies
from relay.http.origin import allows, gets_fetch_site, is_cross_origin, matches_any_site, names_this_machine, same_host
from relay.util.addresses import NetworkFilter, is_loopback

log = Logger()

Headers = Sequence[tuple[bytes, bytes]]
"""A request's headers in order, as pairs of a lower-case name and a value."""

PROXY_HEADERS: Final = frozenset(
    (
        b"via",
        b"forwarded",
        b"x-real-ip",
        b"x-client-ip",
        b"x-cluster-client-ip",
        b"x-original-forwarded-for",
        b"x-original-host",
        b"x-envoy-external-address",
        b"x-proxyuser-ip",
        b"true-client-ip",
        b"cf-connecting-ip",
        b"fastly-client-ip",
        b"cdn-loop",
    )
)
"""Headers that only proxies add, in addition to those that start with ``X_FORWARDED``."""
X_FORWARDED: Final = b"x-forwarded"

UNIX_SOCKET: Final = "127.0.0.1"
"""The address used for a Unix socket peer when matching trusted proxy networks."""


@attrs.frozen
class ClientAddress:
    """A client's IP address ("" for a Unix socket), and whether the client is on the local host."""

    address: str
    local: bool


class ClientAddressResolver:
    """Resolves the client addresses of one listener.

    ``pages`` holds the origins that the listener allows (``websocket.origins``).
    """

    def __init__(self, proxies: Proxies, pages: Iterable[str] = ()) -> None:
        self._trusted = NetworkFilter(allow=proxies.trusted) if proxies.trusted else None
        self._header = proxies.header.encode()
        self._hops_max = proxies.hops_max
        self._allowed_origins = tuple(pages)
        self._has_warned = False

    def client(self, address: str, headers: Headers, local: bool = True) -> ClientAddress:
        """Identify the sender of a request.

        Args:
            address: The connection's peer address, or "" for a Unix socket.
            headers: The request headers.
            local: Pass False if a PROXY protocol header has already shown that the client is remote.
        """
        local = local and is_local_client(address, headers, self._allowed_origins)
        if self.trusts(address):
            address = self._forwarded_client(address, headers)
        elif not local and not self._has_warned and self._header in dict(headers):
            self._warn_of_untrusted_proxy(address)
        return ClientAddress(address, local)

    def _warn_of_untrusted_proxy(self, address: str) -> None:
        self._has_warned = True
        log.warn(
            "{address} sends {header}, but is not trusted; if it is your proxy, add it to the listener's "
            "proxies.trusted, or all its clients share limits.connections_per_address_max",
            address=address or UNIX_SOCKET,
            header=self._header.decode(),
        )

    def trusts(self, address: str) -> bool:
        """Return whether ``address`` belongs to a trusted proxy."""
        return self._trusted is not None and self._trusted.admits(address or UNIX_SOCKET)

    def _forwarded_client(self, address: str, headers: Headers) -> str:
        """Return the client address that the trusted proxy reports. If it reports none, return the proxy's address."""
        combined = b",".join(value for name, value in headers if name == self._header)
        parse_entry = _parse_forwarded_element if self._header == b"forwarded" else _parse_address
        for entry in reversed(combined.split(b",")[-self._hops_max :]):
            previous_hop = parse_entry(entry.decode("latin-1"))
            if previous_hop is None:
                break
            address = previous_hop
            if not self.trusts(address):
                break
        return address


def is_local_client(address: str, headers: Headers | None, pages: Iterable[str] = ()) -> bool:
    """Return whether a client is local, according to the conditions in the module docstring.

    Args:
        address: The connection's peer address.
        headers: The request headers, or None for a non-HTTP connection, which is judged by its address alone.
        pages: The allowed origins.
    """
    if not is_loopback(address):
        return False
    if headers is None:
        return True

    names = [name for name, _ in headers]
    # This runs for every request, so search all names at once. Header names never contain spaces.
    if not PROXY_HEADERS.isdisjoint(names) or b" " + X_FORWARDED in b" " + b" ".join(names):
        return False

    if names.count(b"host") != 1:
        return False
    host = headers[names.index(b"host")][1].decode("latin-1")
    if not names_this_machine(host):
        return False

    if b"origin" in names:
        return all(
            _is_local_origin(value.decode("latin-1"), host, pages) for name, value in headers if name == b"origin"
        )
    return not _may_be_cross_site(dict(headers))


def passes_origin_check(headers: Headers, origins: Iterable[str]) -> bool:
    """Return whether a request's cookies and other headers can be taken as the user's credentials.

    A browser adds them whichever page makes the request. The page must therefore have the node's own origin or one that
    ``origins`` names. A pattern that matches every site does not count.
    """
    by_name = {b"host": b"", **dict(headers)}
    if not by_name.get(b"origin"):
        return not _may_be_cross_site(by_name)
    named_origins = [pattern for pattern in origins if not matches_any_site(pattern)]
    return allows(named_origins, by_name[b"origin"].decode("latin-1"), by_name[b"host"].decode("latin-1"))


def _may_be_cross_site(headers: dict[bytes, bytes]) -> bool:
    """Return whether a request without an Origin header may have come from a page of another origin."""
    host = headers[b"host"]
    fetch_site = headers.get(b"sec-fetch-site")
    referer = headers.get(b"referer", b"")
    if fetch_site is not None or referer:
        return is_cross_origin(fetch_site, referer, host)
    # A page can suppress Referer and use a host that gets no Sec-Fetch-Site, but it cannot change the User-Agent.
    return headers.get(b"user-agent", b"").startswith(b"Mozilla/") and not gets_fetch_site(host)


def _is_local_origin(origin: str, host: str, pages: Iterable[str]) -> bool:
    """Return whether ``origin`` is the node's own, or a local origin that is allowed to connect."""
    if same_host(origin, host):
        return True
    return names_this_machine(origin.partition("://")[2]) and allows(pages, origin, host)


def _parse_address(entry: str) -> str | None:
    """Extract the IP address from one entry of a forwarding header. Return None if it is invalid.

    The accepted forms are ``192.0.2.7``, ``192.0.2.7:4711``, ``2001:db8::1`` and ``[2001:db8::1]:4711``.
    """
    text = entry.strip(" \t")
    if text.startswith("["):
        text = text[1:].partition("]")[0]
    elif text.count(":") == 1:
        text = text.partition(":")[0]

    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address):
        if address.scope_id is not None:
            return None
        return str(address.ipv4_mapped or address)
    return str(address)


def _parse_forwarded_element(element: str) -> str | None:
    """Extract the IP from a ``Forwarded`` element (RFC 7239 section 4), such as ``for="[2001:db8::1]:4711"``.

    The caller splits the header at every comma, even inside quotes. That is safe because addresses contain no commas.
    If quotes were honored, a client could send an unclosed quote to hide the element that the proxy appends.
    """
    addresses = []
    for pair in element.split(";"):
        name, _, value = pair.partition("=")
        if name.strip(" \t").lower() == "for":
            addresses.append(value.strip(" \t").strip('"'))
    return _parse_address(addresses[0]) if len(addresses) == 1 else None
