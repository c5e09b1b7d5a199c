"""Makes the SDK's HTTP library, requests, trust the system's CA certificates and use the egress proxy."""

from __future__ import annotations

import os
from typing import Any, Final

import requests
from requests.adapters import HTTPAdapter

from relay.config.egress_proxy import EgressProxy
from relay.util.egress_hosts import is_proxied
from relay.util.stdlib_tls import create_tls_context
from relay.wire.server_urls import parse_http_url

SESSION_VARIABLES: Final = (
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_CREDENTIAL_PROVIDER",
    "OTEL_PYTHON_EXPORTER_OTLP_HTTP_TRACES_CREDENTIAL_PROVIDER",
)
"""These name a plugin from which the SDK gets a session, unless it is given one."""


def create_session(proxy: EgressProxy | None) -> requests.Session | None:
    """Return the session for the SDK's exporter, or None if a plugin is to provide it."""
    if proxy is None and any(os.environ.get(name) for name in SESSION_VARIABLES):
        return None

    session = requests.Session()
    adapter = _Adapter(proxy)
    session.mount("http://", adapter)
    session.mount("https://", adapter)
    return session


class _Adapter(HTTPAdapter):
    def __init__(self, proxy: EgressProxy | None) -> None:
        super().__init__()
        self._proxy = proxy
        self._system_trust = create_tls_context()
        self._system_trust.hostname_checks_common_name = False  # As in urllib3's own contexts.

    def build_connection_pool_key_attributes(self, request: Any, verify: Any, cert: Any = None) -> Any:
        # Only requests 2.32.3 and later call this. Applications pin that library, so relay does not demand it.
        host_parameters, pool_options = super().build_connection_pool_key_attributes(request, verify, cert)
        if verify is True and host_parameters["scheme"] == "https":  # Otherwise, a variable names the certificates.
            pool_options["ssl_context"] = self._system_trust  # requests adds those of certifi.
        return host_parameters, pool_options

    def send(self, request: Any, *arguments: Any, **options: Any) -> requests.Response:
        if self._proxy is not None:  # The setting replaces whatever requests has found in the environment.
            host = parse_http_url(request.url).host
            proxy_url = parse_http_url(str(self._proxy.url))
            options["proxies"] = {"all": proxy_url.without_credentials} if is_proxied(self._proxy, host) else {}
        return super().send(request, *arguments, **options)

    def proxy_headers(self, proxy: str) -> dict[str, str]:
        """Return the proxy's credentials, which are kept out of its URL because requests may quote that."""
        if self._proxy is None:
            return super().proxy_headers(proxy)
        authorization = parse_http_url(str(self._proxy.url)).basic_authorization
        return {"Proxy-Authorization": authorization} if authorization else {}
