"""Requests that a page of another origin has a browser send, to an API that changes things by GET.

Images, scripts, links and forms by GET have no Origin, so ``relay.http.origin`` does not see them.
"""

from __future__ import annotations

import re
from typing import Final

from relay.http.message import Request
from relay.http.origin import same_host

_TRUSTWORTHY: Final = re.compile(rb"(?:(?:[\w.-]+\.)?localhost|127(?:\.\d+){3}|\[::1\])(?::\d+)?", re.IGNORECASE)
"""Hosts to which browsers send Sec-Fetch-Site without TLS (W3C Secure Contexts, section 3.1); 0.0.0.0 is none."""


def from_other_page(request: Request) -> bool:
    """Whether the browser says so. Another port of localhost is "same-site"."""
    if request.get(b"sec-fetch-site") not in (None, b"same-origin", b"none"):
        return True
    referer, host = (request.all(each).decode("latin-1") for each in (b"referer", b"host"))
    return bool(referer) and not same_host("/".join(referer.split("/")[:3]), host)


def browser_would_tell(request: Request) -> bool:
    """Whether ``from_other_page`` can be relied on; where not, being on this machine proves nothing."""
    return _TRUSTWORTHY.fullmatch(request.get(b"host") or b"") is not None
