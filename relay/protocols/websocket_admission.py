"""Decides whether a WebSocket upgrade request is allowed, by its path, its origin and the client's address."""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable

from relay.dialects.registry import WAMP
from relay.dialects.spec import DialectSpec
from relay.http import origin
from relay.http.client_address import Headers, passes_origin_check
from relay.protocols.listener_context import PendingConnection


def check_path_and_origin(
    pending: PendingConnection, path: str, page: str, host: str, subprotocols: Iterable[str] = ()
) -> tuple[int, str] | None:
    """Check an upgrade request's ``path``, its Origin header (``page``) and its Host header (``host``).

    Return None if the request is allowed, and otherwise an HTTP status and a message.
    """
    options = pending.listener_context.listener.websocket
    websockets = pending.listener_context.websockets
    if websockets is None or not websockets.selector.serves(path, subprotocols):
        return 404, "this path does not accept WebSocket connections"
    if not page:
        if options.origin_required:
            return 403, "an Origin header is required (websocket.origin_required of the listener)"
        return None

    is_own_page = options.same_origin and origin.same_host(page, host)
    if not is_own_page and not origin.is_listed(options.origins, page):
        return 403, origin.describe_rejection(page)
    return None


def issue_login_cookie(pending: PendingConnection, spec: DialectSpec, headers: Headers) -> str:
    """Give a WAMP connection a new login cookie, and return the value of Set-Cookie, or "" if it gets none."""
    listener = pending.listener_context.listener
    cookie = listener.wamp.cookie
    # A foreign page must not be able to replace the browser's cookie with one for its own login.
    if cookie is None or spec.protocol != WAMP or not passes_origin_check(headers, listener.origins_with_credentials):
        return ""

    pending.issued_cookie = f"{secrets.token_hex(24)}.{cookie.name}"  # It is valid only under this name.
    cookie_header = b"; ".join(value for name, value in headers if name.lower() == b"cookie")
    pending.listener_context.on_cookie_issued(listener.label, cookie, cookie_header, pending.issued_cookie)
    attributes = [f"Max-Age={math.ceil(cookie.lifetime_s)}", "Path=/", "HttpOnly", f"SameSite={cookie.same_site}"]
    if cookie.secure or pending.secure:
        attributes.append("Secure")
    return "; ".join([f"{cookie.name}={pending.issued_cookie}", *attributes])


def resolve_client_address(pending: PendingConnection, headers: Headers) -> tuple[int, str] | None:
    """Determine the client's real address, and record it in ``pending`` together with the headers to forward.

    If a proxy has reported the client's address in ``headers``, admission control is applied to that address. Return an
    HTTP status and a message if the client may not connect or has too many connections. Otherwise return None.

    A web page that reaches this host through DNS rebinding is not treated as local, so it needs a token to log in.
    Without a token, the page is rejected at login rather than here. Browsers hide the HTTP status of a failed upgrade,
    so a rejection here could not tell the page the reason.
    """
    client = pending.listener_context.address_resolver.client(pending.host, headers, pending.local)
    pending.local = client.local
    pending.store_headers(headers)
    if client.address != pending.host and not pending.set_proxied_host(client.address):
        return 403, f"{client.address} may not connect, or has too many connections"
    return None
