"""Explains to a rejected client what went wrong, in relay's own protocol or as an HTTP response.

``RejectionProtocol`` reports an exceeded connection limit, ``http_redirect_or_error`` redirects HTTP requests that
reached the wrong port, and ``help_for`` responds to a person who types plain text, for example in telnet.
"""

from __future__ import annotations

import re
from http import HTTPStatus
from typing import Final

from relay.dialects.registry import RELAY, SPECS_BY_NAME
from relay.protocols import sniff
from relay.protocols.http.server import error_response
from relay.protocols.listener_context import PendingConnection, SetupProtocol
from relay.wire import kinds
from relay.wire.contracts import Dialect
from relay.wire.handshake import Goodbye, write

REJECTIONS_MAX: Final = 64
"""How many rejected connections a listener keeps open at a time in order to send them an explanation.

Further rejected connections are closed at once.
"""
REJECTION_TIMEOUT_S: Final = 2.0
"""How long to wait for a rejected connection's first bytes."""

HELP: Final = (
    b'this is relay: type {"kind":"hello"}, then {"kind":"subscribe","seq":1,"name":"lobby"} or '
    b'{"kind":"publish","seq":2,"name":"lobby","text":"hi"}, a line each; docs/reference/protocol.md has the rest\n'
)

_TYPED: Final = re.compile(rb"(?:\r\n){0,2}[a-zA-Z ?]{0,60}\r?\n")
_REQUEST: Final = re.compile(
    rb"[A-Z]+ (/[!-~]*) HTTP/1\.[01]\r\n(?:.*\r\n)*?host:[ \t]*([\w.-]+|\[[\da-f:.]+\])", re.IGNORECASE
)


class RejectionProtocol(SetupProtocol):
    """Sends ``reason`` and ``text`` to a rejected connection and closes it.

    The connection does not count towards the connection limits.
    """

    __slots__ = ("reason", "text")

    def __init__(self, pending: PendingConnection, reason: int, text: str) -> None:
        super().__init__(pending)
        self.reason = reason
        self.text = text

    def connectionMade(self) -> None:
        """Start a short timeout for the first bytes."""
        listener_context = self.pending.listener_context
        listener_context.rejections_open += 1
        self.pending.deadline = listener_context.wheel.call_later(REJECTION_TIMEOUT_S, self.transport.abortConnection)

    def process_buffer(self) -> None:
        """Send the rejection as soon as the client's protocol is known."""
        listener_context = self.pending.listener_context
        detected = sniff.sniff(self.data, listener_context.allowed_first_protocols(secure=False))
        if detected is None:
            return

        spec = SPECS_BY_NAME.get(detected)
        response = b""
        if detected == sniff.HTTP:
            response = error_response(HTTPStatus.SERVICE_UNAVAILABLE, self.text)
        elif spec is not None and spec.protocol == RELAY and spec.stream is not None:
            name, reconnect = kinds.CLOSE_REASONS[self.reason]
            goodbye = Goodbye(self.reason, name, reconnect, text=self.text)
            dialect: Dialect = spec.stream(listener_context)
            response = bytes(dialect.encode(write(kinds.GOODBYE, goodbye)))

        if response:
            self.transport.write(response)
        self._close()

    def connectionLost(self, reason: object) -> None:
        """Stop counting this connection towards ``REJECTIONS_MAX``."""
        self.pending.listener_context.rejections_open -= 1
        self.pending.cancel_handshake_timeout()
        self.transport = None


def http_redirect_or_error(pending: PendingConnection, data: bytes) -> bytes:
    """Return a redirect or error for an HTTP request that this port cannot serve, or ``b""`` for other data."""
    listener_context = pending.listener_context
    web = pending.listener_context.http_location
    if not data.startswith(sniff.PREFIXES[sniff.HTTP]):
        return b""

    needs_tls = listener_context.tls is not None and not pending.secure
    text = "this port needs TLS" if needs_tls else "this port speaks relay's own protocol, not HTTP"
    request = _REQUEST.match(data.lstrip(b"\r\n"))
    if web is None or request is None or (web.local and not pending.local):
        return error_response(HTTPStatus.BAD_REQUEST, text)

    path = request[1].decode()
    host = request[2].decode()
    url = f"{web.scheme}://{host}:{web.port}{path}"
    return error_response(HTTPStatus.TEMPORARY_REDIRECT, f"{text}; the page is {url}", [("Location", url)])


def help_for(pending: PendingConnection, data: bytes) -> bytes:
    """Return a help line if ``data`` was typed by hand and the port accepts JSON lines. Otherwise return ``b""``."""
    listener_context = pending.listener_context
    if (
        RELAY not in listener_context.listener.protocols
        or pending.listener_context.allowed_first_protocols(pending.secure) != listener_context.detectable
    ):
        return b""
    return HELP if is_typed(data) else b""


def is_typed(data: bytes) -> bool:
    """Return whether ``data`` looks like a line typed by a person, which means plain words or an empty line."""
    return _TYPED.fullmatch(data) is not None
