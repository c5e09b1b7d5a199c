"""Who may use Majula's APIs, which have no proof of their own.

    a page that is not among ``websocket.origins`` ─▶ 403, also by an image or a link: Majula changes things by GET
    a key, a client's token, a certificate ─▶ as for the other APIs (``relay.admin.auth``)
    nothing, from this machine ─▶ ``api.this_machine``; where that leaves it open, what an anonymous client may

A session under an id gets that user's messages and speaks for that user, so a key needs the role ``operate`` for it.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Final

import attrs
import msgspec

from relay import errors
from relay.admin.auth import CHALLENGE, PERMISSIONS, THIS_MACHINE, TICKET, ApiKeyAuthenticator, traced
from relay.admin.dispatcher import Caller
from relay.admin.handlers.router_requests import METHOD
from relay.admin.rest import problems
from relay.admin.rest.csrf import browser_would_tell, from_other_page
from relay.config import Config
from relay.core.auth.chain import asks_anonymous, elsewhere
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.http.message import JSON, NO_STORE, Handler, Headers, HttpError, Request, Response
from relay.protocols.http.streaming import arrival_of, shared

ANONYMOUS: Final = b"anonymous"
"""The source of a caller that is let in as anonymous clients are."""
SECRETS: Final = ("api_key", TICKET)
"""Fields of a query that say who asks."""
_SECRET: Final = re.compile(f"(?:^|&)(?:{'|'.join(SECRETS)})=[^&]")
KEY_NEEDED: Final = "an API key is needed: Authorization: Bearer KEY, or ?api_key=KEY; `relay key api` makes one"


class ApiAccess:
    """``config()``: the node's, as it is now."""

    def __init__(self, keys: ApiKeyAuthenticator, config: Callable[[], Config]) -> None:
        self._keys = keys
        self._config = config

    async def caller(self, request: Request) -> Caller:
        """Who asks. Raises ``HttpError``."""
        found: Caller | Awaitable[Caller]
        authorization = request.get(b"authorization") or b""
        if authorization.lower().startswith(b"bearer "):
            found = self._keys.caller(request, client=True)
        elif authorization or request.get(b"x-api-key") or request.client.certificate or _SECRET.search(request.query):
            found = self._keys.of_back_end(request)
        else:
            found = self._without_key(request)
        caller = found if isinstance(found, Caller) else await found
        if not caller.token and not _has_key(caller) and not browser_would_tell(request):
            raise HttpError(HTTPStatus.UNAUTHORIZED, KEY_NEEDED, CHALLENGE)
        return traced(caller, request)

    def _without_key(self, request: Request) -> Caller | Awaitable[Caller]:
        config = self._config()
        if not request.caller.local:
            raise HttpError(HTTPStatus.UNAUTHORIZED, KEY_NEEDED, CHALLENGE)
        if config.api.this_machine != "auto" or not asks_anonymous(config.auth, not elsewhere(config)):
            return self._keys.caller(request)
        return Caller(
            who="a program", address=request.caller.address, realm=arrival_of(request).entrance.listener.realm,
            permissions=PERMISSIONS["publish"], may=permissions_for(config.auth.anonymous.permissions, ""),
            source=ANONYMOUS,
        )  # fmt: skip


def _has_key(caller: Caller) -> bool:
    return caller.source not in (ANONYMOUS, THIS_MACHINE)


def reader(caller: Caller) -> Caller:
    """``caller`` for a list that anonymous clients of Majula see: they may read nothing else."""
    return attrs.evolve(caller, permissions=PERMISSIONS["read"]) if caller.source == ANONYMOUS else caller


def admit(caller: Caller, user: str) -> tuple[Identity | None, str]:
    """As ``relay.dialects.majula.login.Admit``. Without ``user``: for a session that only listens."""
    if caller.token or caller.source == ANONYMOUS:
        return None, caller.token
    needed = "operate" if user else "read"
    if needed not in caller.permissions:
        if caller.source == THIS_MACHINE:
            return None, ""
        raise errors.Denied(f"this needs a key with the role {needed}; `relay key api NAME --role {needed}` makes one")
    if user and not caller.may.allows_user("push", user):
        raise errors.Denied(f"the id {user} is not among the names of {caller.who} (api.keys)")
    permit = caller.may.permit
    permit = msgspec.structs.replace(permit, register=permit.call, direct=permit.push)
    return Identity(user, caller.realm or "default", permissions_for(permit, user), METHOD), ""


def answer(value: object, status: int = HTTPStatus.OK, headers: Headers | None = None) -> Response:
    """A response in JSON."""
    return Response(msgspec.json.encode(value), status, [JSON, NO_STORE, *(headers or ())])


def refusal(refused: HttpError) -> Response:
    """An error as Majula writes it."""
    return answer({"error": refused.sentence}, refused.status, refused.headers)


def refused_for(error: errors.RelayError, headers: Headers) -> HttpError:
    """The status is that of relay's own API, but that Majula has no 422."""
    status = problems.problem_of(error).status
    return HttpError(HTTPStatus.BAD_REQUEST if status == 422 else status, str(error), headers)


def guarded(serve: Callable[[Request, Headers], Awaitable[Response]]) -> Handler:
    """``serve`` for programs, and for pages that may connect; it gets the headers that such a page needs."""

    async def handler(request: Request) -> Response:
        headers = shared(request)
        if not headers and from_other_page(request):
            sentence = "pages of other origins may use this API by fetch only, if websocket.origins names them"
            raise HttpError(HTTPStatus.FORBIDDEN, sentence)
        try:
            return await serve(request, headers)
        except HttpError as refused:
            raise HttpError(refused.status, refused.sentence, [*refused.headers, *headers]) from None
        except errors.RelayError as error:
            raise refused_for(error, headers) from None

    return handler
