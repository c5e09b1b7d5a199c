"""Crossbar's HTTP publisher and caller, which let a program publish or call with one POST request.

A signed request has the query parameters ``key``, ``timestamp``, ``seq``, ``nonce`` and ``signature``. The signature is
the HMAC-SHA256 of the first four and the body, in URL-safe base64. Each signature is accepted once.
"""

from __future__ import annotations

import base64
import hmac
import os
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

import msgspec
from msgspec import Raw

from relay import errors
from relay.core.auth.grant import check_permit, secret_text
from relay.core.auth.used_signatures import Signature, UsedSignatures
from relay.core.authorization import AccessRequest, authorize
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.sessions.internal_session import SEQ, InternalSession
from relay.dialects.wamp import errors as wamp_errors
from relay.dialects.wamp import payload
from relay.dialects.wamp.broker import audience_of, history_id_of
from relay.dialects.wamp.messages import ID_MAX, PublishOptions
from relay.dialects.wamp.uris import RESERVED_PREFIX, SPELLINGS
from relay.http import origin
from relay.http.message import JSON, NO_STORE, Headers, HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.site import Route
from relay.wire import kinds
from relay.wire._call_fields import FROM_WAMP
from relay.wire.message import Message
from relay.wire.size_limits import describe_fault

if TYPE_CHECKING:
    from relay.config import Listener
    from relay.config.wamp import HttpBridge
    from relay.core.hub import Hub
    from relay.core.router import Router
    from relay.core.sessions.session import Session


METHOD: Final = "http-bridge"
SIGNED_PARAMETERS: Final = ("key", "timestamp", "seq", "nonce")
TIMESTAMP_FORMAT: Final = "%Y-%m-%dT%H:%M:%S.%fZ"
ID_BYTES: Final = 7
RECEIVER_OPTIONS: Final = frozenset(
    ("exclude", "exclude_authid", "exclude_authrole", "eligible", "eligible_authid", "eligible_authrole")
)
ANY_METHOD: Final = ("POST", "PUT", "OPTIONS", "GET", "PATCH", "DELETE")
CROSSBAR_HEADERS: Final = (
    (b"Access-Control-Allow-Credentials", b"true"),
    (b"Cache-Control", b"no-store,no-cache,must-revalidate,max-age=0"),
    (b"Content-Type", b"application/json; charset=UTF-8"),
)


class _Publication(msgspec.Struct):
    topic: str
    args: Raw = Raw(b"")
    kwargs: Raw = Raw(b"")
    options: PublishOptions | None = None


class _CrossbarPublication(msgspec.Struct):
    """A publication whose options may also have the shorter forms that Crossbar accepts."""

    topic: str
    args: Raw = Raw(b"")
    kwargs: Raw = Raw(b"")
    options: dict[str, Raw] | tuple[()] | None = None  # PHP encodes an empty map as [].


class _Call(msgspec.Struct):
    procedure: str
    args: Raw = Raw(b"")
    kwargs: Raw = Raw(b"")


def check_bridges(listener: Listener, path: str) -> Iterator[str]:
    """Yield a message for each problem in the listener's ``wamp.http_bridges``."""
    setting = f"{path}.wamp.http_bridges"
    if not {"http", "wamp"} <= set(listener.protocols):
        yield f"{setting}: needs http and wamp in {path}.protocols"

    used_paths = {listener.websocket.path, "/healthz", "/readyz", "/metrics"}
    for index, bridge in enumerate(listener.wamp.http_bridges):
        if bridge.path in used_paths or bridge.path.startswith("/api/"):
            yield f"{setting}[{index}].path: {bridge.path} is already in use; choose another path"
        used_paths.add(bridge.path)
        if bool(bridge.key) != (bridge.secret is not None):
            yield f"{setting}[{index}]: signed requests need both key and secret"
        try:
            check_permit(bridge.permissions, "permissions")
            for network in bridge.allow:
                ip_network(network, strict=False)
        except (errors.ConfigError, ValueError) as error:
            yield f"{setting}[{index}]: {error}"


class HttpBridgeEndpoint:
    """Serves one entry of ``wamp.http_bridges`` on ``listener``."""

    def __init__(
        self, settings: HttpBridge, listener: Listener, hub: Hub, router: Router, signatures: UsedSignatures
    ) -> None:
        self._signatures = signatures
        self._settings = settings
        self._is_exact = listener.wamp.is_crossbar_exact
        self._spelling = SPELLINGS[listener.wamp.uris]
        self._hub = hub
        self._router = router
        self._secret = "" if settings.secret is None else secret_text(settings.secret, "wamp.http_bridges")
        self._networks = [ip_network(network, strict=False) for network in settings.allow]
        permissions = permissions_for(settings.permissions, "")
        self._identity = Identity(
            "", settings.realm, permissions, METHOD, authrole=settings.authrole, wamp_listener=listener.label
        )

    def routes(self) -> list[Route]:
        """Return the routes for requests, and for a browser's preflight request."""
        limits = RouteLimits(body_bytes_max=self._settings.body_bytes_max, answer_s=None)  # A call has a deadline.
        path = self._settings.path
        if self._is_exact:
            return [Route(method, path, self._serve_as_crossbar, limits, self._render_refusal) for method in ANY_METHOD]
        routes = [Route(method, path, self._serve, limits, self._render_refusal) for method in ("POST", "PUT")]
        return [*routes, Route("OPTIONS", path, self._serve_preflight, limits, self._render_refusal)]

    async def _serve_as_crossbar(self, request: Request) -> Response:
        """Answer with Crossbar's headers, with which a page that may use the bridge can also read a refusal."""
        self._check_origin(request)
        page = request.all(b"origin")
        headers = [(b"Access-Control-Allow-Origin", b"*" if page in (b"", b"null") else page), *CROSSBAR_HEADERS]
        requested_headers = request.all(b"access-control-request-headers")
        if requested_headers:
            headers.append((b"Access-Control-Allow-Headers", requested_headers))
        if request.method == "OPTIONS":
            methods = b"POST,PUT,OPTIONS"
            return Response(headers=[*headers, (b"Allow", methods), (b"Access-Control-Allow-Methods", methods)])

        try:
            if request.method not in ("POST", "PUT"):
                raise HttpError(HTTPStatus.METHOD_NOT_ALLOWED, "this path accepts only POST and PUT")
            if not _is_utf8(request.all(b"content-type")):
                raise HttpError(HTTPStatus.BAD_REQUEST, "the charset must be utf-8")
            return Response(await self._process(request), headers=headers)
        except HttpError as error:
            return Response(_encode_refusal(error), error.status, [*headers, *error.headers])

    async def _serve_preflight(self, request: Request) -> Response:
        allowed = [
            (b"Access-Control-Allow-Methods", b"POST, PUT"),
            (b"Access-Control-Allow-Headers", request.all(b"access-control-request-headers")),
        ]
        return Response(headers=[*self._check_origin(request), *allowed])

    async def _serve(self, request: Request) -> Response:
        cors_headers = self._check_origin(request)
        return Response(await self._process(request), headers=[JSON, NO_STORE, *cors_headers])

    async def _process(self, request: Request) -> bytes:
        """Publish or call, and return the body of the response. Raises ``HttpError``."""
        self._check_connection(request)
        if request.media_type not in (b"", b"application/json"):
            raise HttpError(HTTPStatus.BAD_REQUEST, "the Content-Type must be application/json")
        body = await request.read()
        if self._secret:
            await self._check_signature(request.query, body)

        try:
            if self._settings.kind == "publisher":
                result = await self._publish(self._decode_publication(body))
            else:
                result = await self._call(_decode(body, _Call))
        except errors.RelayError as error:
            result = _describe_error(error)  # Crossbar's clients expect WAMP's errors with the status 200.
        return msgspec.json.encode(result)

    def _decode_publication(self, body: bytes) -> _Publication:
        if not self._is_exact:
            return _decode(body, _Publication)

        publication = _decode(body, _CrossbarPublication)
        options = dict(publication.options or {})
        for name in RECEIVER_OPTIONS & options.keys():
            # Even 0 and "" are restrictions. In a list, the empty name would select every guest.
            value = bytes(options[name])
            if (name, value) == ("eligible_authid", b'""'):
                options[name] = Raw(b"[]")
            elif value != b"null" and not value.startswith(b"["):
                options[name] = Raw(b"[%b]" % value)
        checked_options = _decode(msgspec.json.encode(options), PublishOptions)
        return _Publication(publication.topic, publication.args, publication.kwargs, checked_options)

    def _check_origin(self, request: Request) -> Headers:
        """Refuse a page that may not use the bridge, and return the headers that let any other read the response."""
        page = request.all(b"origin")
        if not origin.allows(self._settings.origins, page.decode("latin-1"), request.all(b"host").decode("latin-1")):
            raise HttpError(HTTPStatus.FORBIDDEN, "pages from this origin may not use this path; add it to origins")
        return [(b"Access-Control-Allow-Origin", page), (b"Vary", b"Origin")] if page else []

    def _check_connection(self, request: Request) -> None:
        if self._settings.tls_required and not request.client.secure:
            raise HttpError(HTTPStatus.BAD_REQUEST, "this path accepts requests only over TLS")
        if not self._networks:
            return
        address = request.caller.address
        if not address or not any(ip_address(address) in network for network in self._networks):
            raise HttpError(HTTPStatus.BAD_REQUEST, "this path accepts no requests from your address")

    async def _check_signature(self, query: str, body: bytes) -> None:
        parameters = dict(parse_qsl(query))
        for name in (*SIGNED_PARAMETERS, "signature"):
            if name not in parameters:
                raise HttpError(HTTPStatus.BAD_REQUEST, f"the request must be signed, but has no parameter {name}")
        try:
            signed_at = datetime.strptime(parameters["timestamp"], TIMESTAMP_FORMAT).replace(tzinfo=UTC)
            int(parameters["seq"])
            int(parameters["nonce"])
        except ValueError:
            text = "seq and nonce must be integers, and timestamp must look like 2026-05-01T12:00:00.000Z"
            raise HttpError(HTTPStatus.BAD_REQUEST, text) from None

        age_s_max = self._settings.timestamp_age_s_max
        if age_s_max and abs(self._hub.unix_time() - signed_at.timestamp()) > age_s_max:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the timestamp is more than {age_s_max:g} s off; check your clock")

        signed = "".join(parameters[name] for name in SIGNED_PARAMETERS).encode() + body
        expected = base64.urlsafe_b64encode(hmac.digest(self._secret.encode(), signed, "sha256"))
        is_genuine = hmac.compare_digest(expected, parameters["signature"].encode())
        if not is_genuine or parameters["key"] != self._settings.key:
            raise HttpError(HTTPStatus.UNAUTHORIZED, "wrong key or signature")

        is_unused = await self._signatures.use(
            Signature(self._settings.key, expected, signed_at.timestamp(), age_s_max)
        )
        if not is_unused:
            raise HttpError(
                HTTPStatus.BAD_REQUEST, "this signature has been used; sign the request with a new nonce and timestamp"
            )

    async def _publish(self, publication: _Publication) -> dict[str, Any]:
        name = self._spelling.name_of(publication.topic)
        body, codec = _pack(publication, self._is_exact)
        options = publication.options or PublishOptions()
        publication_id = int.from_bytes(os.urandom(ID_BYTES)) % ID_MAX or 1
        fields: dict[int, Any] = {kinds.MESSAGE_ID: publication_id.to_bytes(ID_BYTES)}
        audience = audience_of(options)
        if audience is not None:
            fields[kinds.AUDIENCE] = audience

        session = InternalSession(self._hub, self._identity)
        flags = kinds.RETAINED if options.retain else 0
        if self._is_exact:
            flags |= kinds.NO_ECHO  # Otherwise an authorizer would be told ``exclude_me: false``.
        message = Message(kinds.PUBLISH, name, body, codec, flags, SEQ, fields)
        await self._authorize(session, AccessRequest("publish", "channel", name), message)
        reply = await _request(session, self._router.channels.publish, message)
        return {"id": history_id_of(reply) or publication_id}

    async def _call(self, call: _Call) -> dict[str, Any]:
        is_meta_procedure = self._is_exact and call.procedure.startswith(RESERVED_PREFIX)
        name = f"${call.procedure}" if is_meta_procedure else self._spelling.name_of(call.procedure)
        body, codec = _pack(call, self._is_exact)
        session = InternalSession(self._hub, self._identity)
        fields: dict[int, Any] = {FROM_WAMP: True}
        if self._is_exact:
            fields[kinds.DEADLINE_MS] = int(self._hub.config.limits.deadline_s_max * 1000)
        message = Message(kinds.PULL, name, body, codec, seq=SEQ, fields=fields)
        # The meta API checks the permissions again, and has stricter rules for the procedures that change something.
        await self._authorize(session, AccessRequest("call", "procedure", name.removeprefix("$")), message)
        reply = await _request(session, self._router.procedures.route_call, message)

        args, kwargs = payload.unpack(self._hub.prepare_for_handler(reply))
        if not kwargs:
            return {"args": Raw(b"[null]" if args in payload.NOTHING else args)}
        return {"kwargs": Raw(kwargs)} if args in payload.NOTHING else {"args": Raw(args), "kwargs": Raw(kwargs)}

    async def _authorize(self, session: InternalSession, request: AccessRequest, message: Message) -> None:
        """Raise ``Denied`` unless the permissions and the role allow a request. Its options are in ``message``."""
        authorize(session, *request)
        if self._hub.authorizer is not None:
            await self._hub.authorizer.approve(session, request, message=message if self._is_exact else None)

    def _render_refusal(self, error: HttpError) -> Response:
        """Describe an error without knowing the request's origin."""
        headers = [JSON, NO_STORE]
        if self._is_exact:
            any_page = [(b"Access-Control-Allow-Origin", b"*")] if "*" in self._settings.origins else []
            headers = [*any_page, *CROSSBAR_HEADERS]
        return Response(_encode_refusal(error), error.status, [*headers, *error.headers])


async def _request(session: InternalSession, handle: Callable[[Session, Message], object], message: Message) -> Message:
    session.act_for(None)  # The realm may have been created while the authorizer decided.
    result = session.request(handle, message)
    return result if isinstance(result, Message) else await result


def _decode[T](body: bytes, type_: type[T]) -> T:
    try:
        body.decode()  # The arguments are passed on without being decoded.
        return msgspec.json.decode(body, type=type_)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is invalid: {describe_fault(error)}") from None


def _pack(request: _Publication | _Call, allows_null: bool) -> tuple[bytes, int]:
    parts = [b"" if allows_null and bytes(part) == b"null" else bytes(part) for part in (request.args, request.kwargs)]
    try:
        return payload.pack(*parts)
    except msgspec.DecodeError as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is invalid: {error}") from None


def _describe_error(error: errors.RelayError) -> dict[str, Any]:
    """Return a callee's own error, or WAMP's name for one of relay's."""
    data = error.data if isinstance(error, errors.ApplicationError) else None
    if isinstance(data, dict) and isinstance(data.get("error"), str):
        return {"error": data["error"], "args": data.get("args", []), "kwargs": data.get("kwargs", {})}
    return {"error": wamp_errors.uri_for(error.code), "args": [str(error)], "kwargs": {}}


def _is_utf8(content_type: bytes) -> bool:
    charset = content_type.lower().partition(b"charset=")[2].partition(b";")[0]
    return charset.strip() in (b"", b"utf-8", b"utf8")


def _encode_refusal(error: HttpError) -> bytes:
    return msgspec.json.encode({"error": error.message, "args": [], "kwargs": {}})
