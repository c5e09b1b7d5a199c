"""The admin interface as a ``twisted.web`` resource."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Protocol

from twisted.web.util import redirectTo

from relay.http.resource import RouteResource

if TYPE_CHECKING:
    from relay.http.message import HttpPeer, Request
    from relay.http.site import Route


class AdminSource(Protocol):
    """The part of ``relay.service.RelayService`` that the resource uses."""

    @property
    def reactor(self) -> Any:
        """The reactor that the node runs on."""

    def admin_route(self, request: Request) -> Route:
        """Return the route of the admin interface that answers ``request``."""


class AdminResource(RouteResource):
    """Serves the console, the HTTP API with its live traces, ``/metrics``, ``/healthz`` and ``/readyz``.

    It can be mounted at any path of a ``twisted.web`` site, and its root redirects to the console. Callers are
    authenticated and authorized exactly as on the node's own listeners. While the service is not running, every
    request is answered with 503.

    Args:
        service: The ``relay.service.RelayService`` to administer.
        peer_of: Describes the client of a request. The default uses the connection's address, and treats no proxy as
            trusted.
    """

    def __init__(self, service: AdminSource, peer_of: Callable[[Any], HttpPeer] | None = None) -> None:
        super().__init__(_AdminRoutes(service), service.reactor, peer_of)

    def render(self, web_request: Any) -> Any:
        """Answer a request."""
        if web_request.postpath in ([], [b""]):
            # The location is relative, because a proxy may add a prefix of its own.
            directory = web_request.path.rpartition(b"/")[2]
            return redirectTo(b"./%b/console" % directory if directory else b"./console", web_request)
        return super().render(web_request)


class _AdminRoutes:
    def __init__(self, service: AdminSource) -> None:
        self._service = service

    def find(self, request: Request) -> Route:
        return self._service.admin_route(request)
