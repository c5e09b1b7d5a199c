"""Detects cross-site request forgery (CSRF) against APIs that change state on GET.

Browsers send no Origin header for images, scripts, links and GET forms, so ``relay.http.origin`` cannot catch them.
"""

from __future__ import annotations

import re
from typing import Final

from relay.http.message import Request
from relay.http.origin import same_host

_TRUSTWORTHY: Final = re.compile(rb"(?:(?:[\w.-]+\.)?localhost|127(?:\.\d+){3}|\[::1\])(?::\d+)?", re.IGNORECASE)
"""Hosts to which browsers send Sec-Fetch-Site without TLS (W3C Secure Contexts, section 3.1). Not 0.0.0.0."""


def from_other_page(request: Request) -> bool:
    """Return True if the headers show a cross-origin request. That includes "same-site": another localhost port."""
    if request.get(b"sec-fetch-site") not in (None, b"same-origin", b"none"):
        return True
    referer, host = (request.all(each).decode("latin-1") for each in (b"referer", b"host"))
    return bool(referer) and not same_host("/".join(referer.split("/")[:3]), host)


def browser_would_tell(request: Request) -> bool:
    """Return True if ``from_other_page`` is reliable for this host. If not, a local address proves nothing."""
    return _TRUSTWORTHY.fullmatch(request.get(b"host") or b"") is not None
