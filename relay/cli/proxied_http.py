"""Sends a command's HTTP requests through ``--proxy``, in the same way as the client's connections.

urllib's own ``ProxyHandler`` would bypass the proxy for the hosts in ``NO_PROXY``, and would present the proxy's error
pages as the node's responses.
"""

from __future__ import annotations

import asyncio
import urllib.request
from http.client import HTTPConnection, HTTPResponse
from typing import Any, Final

from relay.client.transports.proxied import open_proxied_socket
from relay.util.stdlib_tls import create_tls_context

DEFAULT_PORTS: Final = {"http": 80, "https": 443}


class ProxiedHandler(urllib.request.AbstractHTTPHandler):
    """Opens every URL through a proxy, including those of redirects."""

    def __init__(self, proxy_url: str) -> None:
        super().__init__()
        self._proxy_url = proxy_url

    def default_open(self, request: urllib.request.Request) -> HTTPResponse:
        """Send a request. urllib calls this before it considers any handler for the URL's scheme."""
        if request.type not in DEFAULT_PORTS:
            raise ValueError(f"the proxy cannot carry {request.type} URLs")

        def create_connection(host: str, *_: Any, **options: Any) -> HTTPConnection:
            return _ProxiedConnection(self._proxy_url, request.type, host, options["timeout"])

        return self.do_open(create_connection, request)


class _ProxiedConnection(HTTPConnection):
    def __init__(self, proxy_url: str, scheme: str, host: str, timeout_s: float) -> None:
        self.default_port = DEFAULT_PORTS[scheme]
        super().__init__(host, timeout=timeout_s)
        self._proxy_url = proxy_url
        self._scheme = scheme

    def connect(self) -> None:
        opening = open_proxied_socket(self._proxy_url, self.host, self.port)
        try:
            self.sock = asyncio.run(asyncio.wait_for(opening, self.timeout))
        except TimeoutError:
            raise TimeoutError(f"the proxy does not answer within {self.timeout:g} s") from None
        self.sock.settimeout(self.timeout)
        if self._scheme == "https":
            self.sock = create_tls_context().wrap_socket(self.sock, server_hostname=self.host)
