"""The admin interface as a ``twisted.web`` resource."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol, get_args

from msgspec import structs
from twisted.web.util import redirectTo

from relay.config.api import Role
from relay.errors import ConfigError
from relay.http.message import SiteLogin
from relay.http.resource import RouteResource, connection_peer, has_client_left

if TYPE_CHECKING:
    from relay.http.message import HttpPeer
    from relay.http.request import Request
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

    It can be mounted at any path of a ``twisted.web`` site, and its root redirects to the console. Without a ``role``,
    callers are authenticated and authorized exactly as on the node's own listeners. While the service is not running,
    every request is answered with 503.

    Args:
        service: The ``relay.service.RelayService`` to administer.
        peer_of: Describes the client of a request. The default uses the connection's address, and treats no proxy as
            trusted.
        user: The name of the user whom the site has authenticated, for the console and the audit log.
        role: The role of that user, as in ``api.keys``. **Every request that reaches the resource has this role,**
            unless a page of another origin made it. Create such a resource only behind the site's login.
        realm: The realm that the user may use, as in ``api.keys``.

    Raises:
        ConfigError: If the role is unknown, or only one of ``user`` and ``role`` is given.
    """

    def __init__(
        self,
        service: AdminSource,
        peer_of: Callable[[Any], HttpPeer] | None = None,
        *,
        user: str | None = None,
        role: Role | None = None,
        realm: str = "default",
    ) -> None:
        if user is not None or role is not None:
            login = _check_login(user, role, realm)
            peer_of = partial(_peer_with_login, peer_of or connection_peer, login)
        super().__init__(_AdminRoutes(service), service.reactor, peer_of)

    def render(self, web_request: Any) -> Any:
        """Answer a request."""
        if web_request.postpath in ([], [b""]) and not has_client_left(web_request):
            # The location is relative, because a proxy may add a prefix of its own.
            directory = web_request.path.rpartition(b"/")[2]
            return redirectTo(b"./%b/console" % directory if directory else b"./console", web_request)
        return super().render(web_request)


def _check_login(user: str | None, role: Role | None, realm: str) -> SiteLogin:
    roles = get_args(Role)
    if role is None or role not in roles:
        raise ConfigError(f"AdminResource: {role!r} is not a role; use one of {', '.join(roles)}")
    if not isinstance(user, str) or not user:
        raise ConfigError("AdminResource: a role needs the name of the signed-in user; pass it as a str in `user`")
    return SiteLogin(user, role, realm)


def _peer_with_login(peer_of: Callable[[Any], HttpPeer], login: SiteLogin, web_request: Any) -> HttpPeer:
    return structs.replace(peer_of(web_request), site_login=login)


class _AdminRoutes:
    def __init__(self, service: AdminSource) -> None:
        self._service = service

    def find(self, request: Request) -> Route:
        return self._service.admin_route(request)
