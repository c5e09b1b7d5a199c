"""Detects cross-site request forgery (CSRF) against APIs that change state on GET.

Browsers send no Origin header for images, scripts, links and GET forms, so an origin check cannot catch them.
"""

from __future__ import annotations

from relay.http import origin
from relay.http.request import Request


def is_cross_origin(request: Request) -> bool:
    """Return True if the headers show that a page from another origin made the request.

    A request that the browser labels "same-site" is also treated as cross-origin, because it may come from a page on
    another port of localhost.
    """
    return origin.is_cross_origin(request.get(b"sec-fetch-site"), request.all(b"referer"), request.all(b"host"))


def has_fetch_metadata(request: Request) -> bool:
    """Return whether a browser would send fetch metadata headers (``Sec-Fetch-Site``) to the request's host.

    Over plain HTTP, browsers send them only to localhost and loopback addresses. For any other host,
    ``is_cross_origin`` may fail to detect a foreign web page. Such a request must not be trusted just because it comes
    from a local address: the foreign page may be open in a browser on this machine.
    """
    return origin.gets_fetch_site(request.get(b"host") or b"")
