"""Checks the ``egress_proxy`` section."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.util.egress_hosts import is_network
from relay.wire.server_urls import ENCODING_HINT, parse_http_url

_DOMAIN: Final = re.compile(r"\.?[\w-]+(\.[\w-]+)*\.?", re.ASCII)


def check_egress_proxy(config: Config) -> Iterator[str]:
    """Check the proxy's URL, without quoting it, and the hosts that bypass it."""
    proxy = config.egress_proxy
    if proxy is None:
        return

    try:
        url = parse_http_url(str(proxy.url))
    except ValueError as error:
        yield f"egress_proxy.url: {error}"
    else:
        if url.path not in ("", "/") or url.query:
            yield f"egress_proxy.url: a proxy's URL ends after the port; remove the rest, or {ENCODING_HINT}"

    for index, entry in enumerate(proxy.direct):
        if not is_network(entry) and not _DOMAIN.fullmatch(entry):
            yield (
                f"egress_proxy.direct[{index}]: expected one name, IP address or network without a port or a wildcard, "
                f"such as shop.example or 10.0.0.0/8, got {entry!r}"
            )
