"""Serves a ``twisted.web`` resource on a listener, within the listener's limits."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Any

from twisted.internet.interfaces import IDelayedCall
from twisted.python.failure import Failure
from twisted.web.http import HTTPChannel
from twisted.web.resource import IResource
from twisted.web.server import Request, Site

from relay.http.message import HttpPeer
from relay.protocols.http.server import ListenerHttpPeer, error_response
from relay.protocols.listener_context import ListenerContext, PendingConnection


class WebSiteServer:
    """Accepts a listener's HTTP connections for ``resource``.

    Args:
        body_bytes_max: Returns the size limit of a request body. ``twisted.web`` has no such limit, and receives the
            whole body before the resource can reject it.
    """

    def __init__(self, context: ListenerContext, resource: IResource, body_bytes_max: Callable[[], int]) -> None:
        self._context = context
        self._site = _ListenerSite(resource, context)
        self._body_bytes_max = body_bytes_max

    def configure(self) -> None:
        """Do nothing: each new connection reads the listener's current settings."""

    def stop(self) -> None:
        """Close each connection after its next response, or at its idle timeout."""
        self._site.closing = True

    def close(self) -> None:
        """Start no further request, and close each connection once it has none in progress."""
        self._site.closing = True
        self._site.is_closed = True
        for channel in list(self._site.channels):
            if not channel.requests:
                channel.loseConnection()  # type: ignore[no-untyped-call]  # Twisted's is untyped

    def serve(self, pending: PendingConnection) -> HTTPChannel:
        """Create the protocol for a new connection."""
        channel = _ListenerChannel(self._site, pending, self._body_bytes_max())
        self._site.channels.add(channel)
        return channel


def listener_peer(request: Any) -> HttpPeer:
    """Return the listener's information about the client of a request that came through a ``WebSiteServer``."""
    pending: PendingConnection = request.channel.pending
    return ListenerHttpPeer(
        pending.remote,
        pending.host,
        pending.secure,
        pending.listener_context.name,
        pending.certificate,
        pending=pending,
    )


class _ListenerSite(Site):
    closing = False
    is_closed = False

    def __init__(self, resource: IResource, context: ListenerContext) -> None:
        super().__init__(  # type: ignore[no-untyped-call]  # Twisted's is untyped
            resource, reactor=context.clock, parsePOSTFormSubmission=False
        )
        self.channels: set[_ListenerChannel] = set()

    def log(self, request: Any) -> None:
        """Do not log the request, because its query string may contain an authentication ticket."""


class _BoundedRequest(Request):
    """Closes the connection as soon as the body exceeds the limit."""

    channel: Any
    _received = 0

    def gotLength(self, length: int | None) -> None:  # noqa: N802 - Twisted's name
        super().gotLength(length)  # type: ignore[no-untyped-call]  # Twisted's is untyped
        self._within_limit(length or 0)

    def handleContentChunk(self, data: bytes) -> None:  # noqa: N802 - Twisted's name
        self._received += len(data)
        if self._within_limit(self._received):
            super().handleContentChunk(data)  # type: ignore[no-untyped-call]  # Twisted's is untyped

    def process(self) -> None:
        if self.channel.site.is_closed:
            self.channel.loseConnection()
            return
        if self.channel.site.closing:
            self.channel.persistent = False
            self.responseHeaders.setRawHeaders(b"Connection", [b"close"])
        if not self.channel.rejected:
            super().process()  # type: ignore[no-untyped-call]  # Twisted's is untyped

    def _within_limit(self, size: int) -> bool:
        channel = self.channel
        if size > channel.body_bytes_max and not channel.rejected:
            channel.rejected = True
            message = f"the body is larger than {channel.body_bytes_max} bytes (api.request_bytes_max)"
            channel.transport.write(error_response(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, message))
            channel.loseConnection()
        return not channel.rejected


class _ListenerChannel(HTTPChannel):
    """One HTTP connection, which counts towards the listener's connection limits until it closes."""

    requestFactory = _BoundedRequest  # noqa: N815 - Twisted's name

    def __init__(self, site: _ListenerSite, pending: PendingConnection, body_bytes_max: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # Twisted's is untyped
        settings = pending.listener_context.listener.http
        self.pending = pending
        self.body_bytes_max = body_bytes_max
        self.rejected = False
        self.factory = self.site = site
        self.callLater = pending.listener_context.clock.callLater  # type: ignore[method-assign, assignment]  # as Site does
        self.timeOut = settings.idle_timeout_s  # type: ignore[assignment]  # Twisted declares it as None
        self.totalHeadersSize = settings.request_bytes_max
        self._abort_call: IDelayedCall | None = None

    def timeoutConnection(self) -> None:  # noqa: N802 - Twisted's name
        """Close an idle connection as Twisted does, but without a line in the log, because that is routine."""
        self._abort_call = self.pending.listener_context.clock.callLater(self.abortTimeout, self.forceAbortClient)
        self.loseConnection()  # type: ignore[no-untyped-call]  # Twisted's is untyped

    def connectionLost(self, reason: Failure) -> None:  # type: ignore[override]  # HTTPChannel has no default either
        self.pending.listener_context.remove_connection(self.pending.host)
        self.site.channels.discard(self)
        if self._abort_call is not None and self._abort_call.active():
            self._abort_call.cancel()
        super().connectionLost(reason)  # type: ignore[no-untyped-call]  # Twisted's is untyped
