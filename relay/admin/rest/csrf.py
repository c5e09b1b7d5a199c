"""Detects cross-site request forgery (CSRF) against APIs that change state on GET.

Browsers send no Origin header for images, scripts, links and GET forms, so an origin check cannot catch them.
"""

from __future__ import annotations

from relay.http import origin
from relay.http.message import Request


def from_other_page(request: Request) -> bool:
    """Return True if the headers show a cross-origin request. That includes "same-site": another localhost port."""
    return origin.from_other_page(request.get(b"sec-fetch-site"), request.all(b"referer"), request.all(b"host"))


def browser_would_tell(request: Request) -> bool:
    """Return True if ``from_other_page`` is reliable for this host. If not, a local address proves nothing."""
    return origin.gets_fetch_site(request.get(b"host") or b"")
