"""Authenticates requests to Majula's APIs, which have no authentication of their own.

- A request from a web page whose origin is not in ``websocket.origins`` gets a 403. This includes requests caused by an
  image or a link, because Majula's GET requests can change state.
- API keys, client tokens and certificates work as in the other APIs (``relay.admin.auth``).
- The setting ``api.this_machine`` decides what local requests without credentials may do. If it is ``auto``, they get
  the permissions of an anonymous client.

relay treats a Majula client ID as a user name. A session that is opened with a client ID receives that user's messages
and acts as that user. An API key therefore needs the ``operate`` role to open such a session.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from http import HTTPStatus
from typing import Final

import attrs
import msgspec

from relay import errors
from relay.admin.auth import (
    CHALLENGE,
    PERMISSIONS,
    THIS_MACHINE,
    TICKET,
    ApiKeyAuthenticator,
    session_identity,
    stream_identity,
    with_trace_context,
)
from relay.admin.dispatcher import Caller
from relay.admin.rest import problems
from relay.admin.rest.csrf import has_fetch_metadata, is_cross_origin
from relay.config import Config
from relay.config.auth import Permit
from relay.core.auth.chain import anonymous_settings_for, has_logins
from relay.core.auth.dynamic import authorizer_for, decides_about_guests, is_unrestricted
from relay.core.authorization import explicit_patterns, is_allowed
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.http.message import JSON, NO_STORE, Handler, Headers, HttpError, Response
from relay.http.request import Request
from relay.protocols.http.streaming import checked_cors_headers, pending_connection_of

ANONYMOUS: Final = b"anonymous"
"""The ``source`` of a caller that is admitted with anonymous permissions."""
SECRETS: Final = ("api_key", TICKET)
"""The query parameters that carry credentials."""
_SECRET: Final = re.compile(f"(?:^|&)(?:{'|'.join(SECRETS)})=[^&]")
KEY_NEEDED: Final = "an API key is needed: Authorization: Bearer KEY, or ?api_key=KEY; `relay key api` makes one"


class ApiAccess:
    """Authenticates API requests. ``config`` returns the node's current configuration."""

    def __init__(self, keys: ApiKeyAuthenticator, config: Callable[[], Config], plugins: Sequence[object] = ()) -> None:
        self._keys = keys
        self._plugins = plugins
        self._config = config

    async def authenticate(self, request: Request) -> Caller:
        """Return the request's authenticated caller, or raise ``HttpError``."""
        caller: Caller | Awaitable[Caller]
        authorization = request.get(b"authorization") or b""
        if authorization.lower().startswith(b"bearer "):
            caller = self._keys.identify_caller(request, client=True)
        elif authorization or request.get(b"x-api-key") or request.client.certificate or _SECRET.search(request.query):
            caller = self._keys.identify_backend_caller(request)
        else:
            caller = self._identify_without_key(request)
        if not isinstance(caller, Caller):
            caller = await caller

        if not caller.token and not _has_key(caller) and not has_fetch_metadata(request):
            raise HttpError(HTTPStatus.UNAUTHORIZED, KEY_NEEDED, CHALLENGE)
        return with_trace_context(caller, request)

    def _identify_without_key(self, request: Request) -> Caller | Awaitable[Caller]:
        config = self._config()
        if not request.caller.local:
            raise HttpError(HTTPStatus.UNAUTHORIZED, KEY_NEEDED, CHALLENGE)

        listener = pending_connection_of(request).listener_context.listener
        anonymous = anonymous_settings_for(config, listener, self._plugins)
        if config.api.this_machine != "auto" or not anonymous.enabled or decides_about_guests(config.auth):
            return self._keys.identify_caller(request)
        role = anonymous.authrole or "anonymous"
        if is_unrestricted(config.auth, anonymous.permissions, role, listener.realm):
            if has_logins(config, self._plugins):
                return self._keys.identify_caller(request)

        # Requests without a session would bypass an external authorizer or HTTP hooks, so they then get no permissions.
        authorizer = authorizer_for(config.auth, role, listener.realm)
        permit = Permit() if config.http_hooks or authorizer else anonymous.permit
        return Caller(
            name="a program",
            address=request.caller.address,
            realm=listener.realm,
            permissions=PERMISSIONS["publish"],
            name_permissions=permissions_for(permit, ""),
            source=ANONYMOUS,
        )


def _has_key(caller: Caller) -> bool:
    return caller.source not in (ANONYMOUS, THIS_MACHINE)


def with_read_access(caller: Caller) -> Caller:
    """Grant read access to an anonymous caller. Use this only for the lists that Majula shows to everyone."""
    if caller.source == ANONYMOUS:
        return attrs.evolve(caller, permissions=PERMISSIONS["read"])
    return caller


def credentials_for_session(caller: Caller, user: str) -> tuple[Identity | None, str]:
    """Return the identity or token for a new session, as ``relay.compat.majula.protocol.login.Admit`` requires.

    If ``user`` is empty, the session can only receive messages.
    """
    if caller.token or caller.source == ANONYMOUS:
        return None, caller.token

    role = "operate" if user else "read"
    if role not in caller.permissions:
        if caller.source == THIS_MACHINE:
            return None, ""
        raise errors.Denied(f"this needs a key with the role {role}; `relay key api NAME --role {role}` makes one")
    if user and not is_allowed(caller.name_permissions, "push", "user", user):
        raise errors.Denied(f"the id {user} is not among the names of {caller.name} (api.keys)")

    calls = explicit_patterns(caller.name_permissions, "call")
    pushes = explicit_patterns(caller.name_permissions, "push")
    permit = msgspec.structs.replace(caller.name_permissions.permit, register=calls, direct=pushes)
    if not user:
        return stream_identity(caller, permit), ""
    return session_identity(caller, user, permit), ""


def json_response(value: object, status: int = HTTPStatus.OK, headers: Headers | None = None) -> Response:
    """Build a JSON response."""
    return Response(msgspec.json.encode(value), status, [JSON, NO_STORE, *(headers or ())])


def error_response(refused: HttpError) -> Response:
    """Build an error response in Majula's format."""
    return json_response({"error": refused.message}, refused.status, refused.headers)


def to_http_error(error: errors.RelayError, headers: Headers) -> HttpError:
    """Convert an error to an ``HttpError`` with relay's usual status, except that 422 becomes 400."""
    status = problems.problem_of(error).status
    if status == HTTPStatus.UNPROCESSABLE_ENTITY:
        status = HTTPStatus.BAD_REQUEST
    return HttpError(status, str(error), headers)


def with_origin_check(serve: Callable[[Request, Headers], Awaitable[Response]]) -> Handler:
    """Wrap a handler with the origin check and error conversion. ``serve`` receives the CORS headers to send."""

    async def handler(request: Request) -> Response:
        headers = checked_cors_headers(request)
        if not headers and is_cross_origin(request):
            text = "pages of other origins may use this API by fetch only, if websocket.origins names them"
            raise HttpError(HTTPStatus.FORBIDDEN, text)
        try:
            return await serve(request, headers)
        except HttpError as refused:
            raise HttpError(refused.status, refused.message, [*refused.headers, *headers]) from None
        except errors.RelayError as error:
            raise to_http_error(error, headers) from None

    return handler
