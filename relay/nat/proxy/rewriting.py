"""Maps the URLs and cookies in a response's headers from the backend's view of the site to the visitor's.

The two views differ if the proxy replaces the request's ``Host`` or strips a prefix from its path. Bodies are never
rewritten.

``rewrite_responses`` changes ``Location``, ``Content-Location`` and ``Refresh`` if they have a path, or a URL with the
request's host or the backend's address. It adds the prefix to a cookie's ``Path``, unless the cookie's name starts with
``__Host-``, and removes a ``Domain`` that is the backend's host.

Without that setting, a tunnel's ``--host-header`` is replaced only in a ``Location`` that names exactly that host, and
only if the host cannot be on the internet, such as a private address or a name under ``.test``.
"""

from __future__ import annotations

import ipaddress
import re
from typing import Final

import attrs

from relay.nat.proxy.headers import RequestHeaders

_LOCATION: Final = re.compile(rb"(\r\nlocation:[ \t]*)([^\r]*)", re.IGNORECASE)
_ANY_URL: Final = re.compile(
    rb"(\r\n(?:(?:content-)?location:|refresh:[ \t\d.]+[;,][ \t]*(?:url[ \t]*=[ \t]*)?['\"]?)[ \t]*)([^\r]*)",
    re.IGNORECASE,
)
_SET_COOKIE: Final = re.compile(rb"(\r\nset-cookie:[ \t]*)([^\r]*)", re.IGNORECASE)
_ABSOLUTE_URL: Final = re.compile(rb"(?:(https?):)?//([^/?#\s'\"]*)(.*)", re.IGNORECASE)
_DEFAULT_PORT: Final = re.compile(rb":(?:80|443)?\Z")
_PORT: Final = re.compile(rb":\d*\Z")
_PRIVATE_DOMAINS: Final = (
    b".localhost",
    b".local",
    b".internal",
    b".lan",
    b".home.arpa",
    b".test",
    b".invalid",
    b".example",
)


@attrs.frozen
class HostRewriter:
    """Restores the public host in a ``Location`` that names ``host_header``, the host that the backend was given.

    A host that exists on the Internet is left alone, because the backend may mean to send the visitor there.
    ``request`` has the public host and scheme.
    """

    request: RequestHeaders
    host_header: bytes

    def rewrite(self, lines: bytes, backend_address: str) -> bytes:
        """Return the status line and headers ``lines`` as the visitor should get them."""
        return _LOCATION.sub(lambda match: match[1] + self._map_url(match[2], backend_address), lines)

    def _map_url(self, url: bytes, backend_address: str) -> bytes:
        match = _ABSOLUTE_URL.fullmatch(url)
        if match is None or not self.request.host:
            return url
        scheme, authority, rest = match.groups(b"")
        if not self._names_backend(authority, backend_address):
            return url

        # Keep a redirect to HTTPS even for a visitor without TLS, who would otherwise be sent round in circles.
        is_secure = self.request.secure or scheme.lower() == b"https"
        return b"%b://%b%b" % (b"https" if is_secure else b"http", self.request.host, self._map_path(rest))

    def _names_backend(self, authority: bytes, backend_address: str) -> bool:
        is_substituted = _without_default_port(authority) == _without_default_port(self.host_header)
        return is_substituted and _is_private(_without_port(authority))

    def _map_path(self, path: bytes) -> bytes:
        return path


@attrs.frozen
class SiteRewriter(HostRewriter):
    """Rewrites redirects and cookies for a backend that knows neither its public host nor its stripped ``prefix``.

    ``host_header`` and ``prefix`` may each be empty.
    """

    prefix: bytes

    def rewrite(self, lines: bytes, backend_address: str) -> bytes:
        """Return the status line and headers ``lines`` as the visitor should get them."""
        lines = _ANY_URL.sub(lambda match: match[1] + self._map_url(match[2], backend_address), lines)
        return _SET_COOKIE.sub(lambda match: match[1] + self._map_cookie(match[2], backend_address), lines)

    def _map_url(self, url: bytes, backend_address: str) -> bytes:
        if url.startswith(b"/") and not url.startswith(b"//"):
            return self.prefix + url
        return super()._map_url(url, backend_address)

    def _names_backend(self, authority: bytes, backend_address: str) -> bool:
        # Many servers combine the request's host with the port on which they listen.
        if self.host_header and _without_port(authority) == _without_port(self.host_header):
            return True
        own_names = (self.request.host, backend_address.encode())
        return _without_default_port(authority) in map(_without_default_port, own_names)

    def _map_path(self, path: bytes) -> bytes:
        return self.prefix + path if path.startswith(b"/") else b"%b/%b" % (self.prefix, path)

    def _map_cookie(self, cookie: bytes, backend_address: str) -> bytes:
        pair, *attributes = cookie.split(b";")
        private_hosts = {_without_port(self.host_header), _without_port(backend_address.encode())}
        private_hosts.discard(_without_port(self.request.host))
        # Browsers reject such a cookie unless its path is "/".
        is_host_cookie = pair.lower().startswith(b"__host-")

        mapped = [pair]
        for attribute in attributes:
            name, _, value = attribute.partition(b"=")
            name = name.strip().lower()
            value = value.strip()
            if name == b"domain" and value.lower().removeprefix(b".") in private_hosts:
                continue  # Without a domain, the cookie belongs to the public host.
            if name == b"path" and value.startswith(b"/") and self.prefix and not is_host_cookie:
                mapped.append(b" Path=" + self.prefix + (b"" if value == b"/" else value))
            else:
                mapped.append(attribute)
        return b";".join(mapped)


def _is_private(host: bytes) -> bool:
    """Return whether ``host`` is a name or an address that cannot be reached from the Internet."""
    try:
        return not ipaddress.ip_address(host.strip(b"[]").decode("latin-1")).is_global
    except ValueError:
        return b"." not in host or host.endswith(_PRIVATE_DOMAINS)


def _without_default_port(authority: bytes) -> bytes:
    return _DEFAULT_PORT.sub(b"", authority.lower())


def _without_port(authority: bytes) -> bytes:
    return _PORT.sub(b"", authority.lower())
