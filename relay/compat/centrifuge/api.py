"""Centrifugo's HTTP API, implemented with relay's admin operations so that its client libraries work unchanged.

    POST /api/METHOD  {…}                            ─▶  {"result": {…}}  or  {"error": {"code": 103, "message": …}}
    POST /api         {"method": …, "params": {…}}   the legacy format, with one command per line or a list of them

Channel names are translated as for Centrifuge clients (``protocol.channels``): ``news:today`` becomes ``news.today``.

A request for a user's sessions is refused if its ``client`` and ``session`` name different connections, or if it has
Centrifugo PRO's ``label_filter``. It succeeds without effect if the user has no such connection. It fails if a node
that may have such a session does not confirm it. ``unsubscribe``, ``disconnect`` and ``refresh`` also fail while this
node has lost its majority, Redis or its broker, unless they name a connection that it has found.

``num_users`` counts each user once, across all processes. Centrifugo's reply cannot say that it is incomplete, although
it can lack the users of a process that does not answer. Each other process reports only as many names as fit into
``limits.frame_bytes_max``. If ``presence`` does not list all members, the count costs more as the channel grows.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from fnmatch import fnmatchcase
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Any, Final

import attrs
import msgspec
from msgspec import UNSET, Raw, UnsetType
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from relay import errors
from relay.admin.auth import ApiKeyAuthenticator, with_trace_context
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.handlers.messages import published_of
from relay.admin.schema import channels, messages, node, sessions
from relay.admin.schema.base import PAGE_MAX, Codec, Failed, Missing
from relay.compat.centrifuge.protocol import codes
from relay.compat.centrifuge.protocol.channels import channel_of, name_of
from relay.compat.centrifuge.protocol.client_info import client_info_of, publisher_info
from relay.compat.centrifuge.protocol.http_streaming import parse_session_address
from relay.compat.centrifuge.protocol.namespaces import find_namespace
from relay.config._centrifuge_namespace import CentrifugeNamespace
from relay.config.types import SECONDS_MAX
from relay.core.channels.history_requests import STALE
from relay.dialects.payloads import is_json, text_or_raw
from relay.http.message import JSON, NO_STORE, HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.site import Route, ShortcutResult, ShortcutRoute
from relay.wire import kinds
from relay.wire.message import Fields, Message
from relay.wire.size_limits import describe_fault

if TYPE_CHECKING:
    from relay.admin.schema.channels import MessageShown
    from relay.bridges.brokers.interfaces import RowCommand
    from relay.core.presence.counts import UserCounter

PATH: Final = "/api"
PATTERN_CHARACTERS_MAX: Final = 512
"""Twice the longest name. The time to compile a pattern can grow with the square of its length."""
CHANNELS_MAX: Final = 10_000
"""The most channels that the ``channels`` method returns."""
HTTP_STATUS_BY_CODE: Final = {
    codes.UNKNOWN_CHANNEL: 404,
    codes.METHOD_NOT_FOUND: 404,
    codes.UNRECOVERABLE: 416,
    codes.INTERNAL: 500,
}
"""Maps Centrifugo's error codes to HTTP statuses, for clients that ask for errors to be reported as statuses.

All other error codes map to 400.
"""

OUTBOX_METHODS: Final = ("publish", "broadcast", "subscribe", "unsubscribe", "disconnect", "refresh", "history_remove")

REASON_MAX: Final = 100
"""The maximum length of a disconnect reason, in characters."""

DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)
"""The exceptions raised for a malformed request body."""

Json = dict[str, Any]
"""A JSON object."""


class ApiParams(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters of all API methods.

    Unsupported parameters are ignored, because Centrifugo's client libraries send some of them by default. One that
    narrows a request must be refused instead, in ``_decode_params``.
    """

    channel: str = ""
    channels: tuple[str, ...] = ()
    client: str = ""
    data: Raw | UnsetType = UNSET
    b64data: bytes = b""
    disconnect: Disconnect | None = None
    expire_at: int = 0
    expired: bool = False
    idempotency_key: str = ""
    label_filter: Json = {}
    limit: int = 0
    method: str = ""
    params: Raw | UnsetType = UNSET
    pattern: str = ""
    reverse: bool = False
    session: str = ""
    since: StreamPosition | None = None
    skip_history: bool = False
    tags: dict[str, str] = {}
    user: str = ""
    whitelist: tuple[str, ...] = ()
    commands: tuple[dict[str, Raw], ...] = ()


class _PlainPublication(msgspec.Struct, forbid_unknown_fields=True):
    """The most common parameters, which need none of the conversions in ``_decode_params``."""

    channel: str
    data: Raw
    idempotency_key: str = ""


class Disconnect(msgspec.Struct, frozen=True):
    """The close code and reason to send to a client."""

    code: int = 0
    reason: str = ""


class StreamPosition(msgspec.Struct, frozen=True):
    """A position in a channel's history."""

    offset: int = 0
    epoch: str = ""


_decode_object: Final = msgspec.json.Decoder(dict[str, Raw] | tuple[()] | None).decode
"""Decodes a JSON object. It also accepts ``[]`` and ``null``, which PHP and Go send for an empty object."""
_Commands = Annotated[list[Raw], msgspec.Meta(max_length=messages.MANY_MAX)]
_decode_plain_publication: Final = msgspec.json.Decoder(_PlainPublication).decode
_PAYLOADS: Final = ("data", "params", "commands")
_ALIASES: Final = {"clientwhitelist": "whitelist"}
"""Maps the parameter names of the gocent library to the usual ones."""
GetNamespaces = Callable[[], tuple[CentrifugeNamespace, ...]]
Method = Callable[["CentrifugoMethods", ApiParams, Caller], Awaitable[Json]]


class ApiError(Exception):
    """An error with a Centrifugo error code."""

    def __init__(self, code: int, text: str = "") -> None:
        super().__init__(text)
        self.code = code


class CentrifugoMethods:
    """Translates each Centrifugo API method into admin operations.

    Args:
        is_cut_off: Returns whether this node has lost the server or the majority through which it knows the others.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        user_counter: UserCounter,
        wall: Callable[[], float],
        namespaces: GetNamespaces = tuple,
        is_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        self._namespaces = namespaces
        self._dispatcher = dispatcher
        self._user_counter = user_counter
        self._wall = wall
        self._is_cut_off = is_cut_off

    async def execute(self, method: str, data: bytes, caller: Caller) -> Json:
        """Run a method and return a JSON object with its ``result`` or ``error``."""
        if method not in METHODS:
            return {"error": codes.error(codes.METHOD_NOT_FOUND, f"there is no method {method!r}")}
        try:
            params = _decode_params(data or b"{}")
            if params.channel and not self._is_known(params.channel):
                raise ApiError(codes.UNKNOWN_CHANNEL)
            return {"result": await METHODS[method](self, params, caller)}
        except ApiError as fault:
            return {"error": codes.error(fault.code, str(fault))}
        except DECODE_ERRORS as error:
            return {"error": codes.error(codes.BAD_REQUEST, f"{method}: {describe_fault(error)}")}
        except errors.RelayError as error:
            return {"error": _convert_error(errors.number_of(error), str(error))}

    def plain_publication(self, data: bytes) -> Message | None:
        """Convert the usual parameters of ``publish`` to a frame. Return None for all that need ``execute``."""
        try:
            plain = _decode_plain_publication(data)
            if not plain.channel or not self._is_known(plain.channel):
                return None
            name = name_of(plain.channel)
        except (errors.RelayError, *DECODE_ERRORS):
            return None
        fields: Fields | None = {kinds.IDEMPOTENCY_KEY: plain.idempotency_key} if plain.idempotency_key else None
        return Message(kinds.PUBLISH, name, bytes(plain.data), kinds.JSON, 0, 0, fields)

    def parse_outbox_row(self, caller: Caller, method: str, payload: str, key: str) -> list[RowCommand]:
        """Convert a row of Centrifugo's outbox table to commands. ``key`` is the default idempotency key."""
        if method not in OUTBOX_METHODS:
            raise errors.BadBody(f"the method must be one of {', '.join(OUTBOX_METHODS)}, not {method!r}")
        try:
            params = _decode_params(payload.encode())
            if method not in ("publish", "broadcast"):
                return [partial(self._execute_outbox_method, method, params, caller)]

            params = msgspec.structs.replace(params, idempotency_key=params.idempotency_key or key)
            targets = params.channels if method == "broadcast" else (params.channel,)
            requests = [_publish_request(params, channel) for channel in targets]
        except (ApiError, *DECODE_ERRORS) as error:
            raise errors.BadBody(f"{method}: {describe_fault(error)}") from None

        if not requests:
            raise errors.BadBody("broadcast: channels is needed")
        return requests

    async def _execute_outbox_method(self, method: str, params: ApiParams, caller: Caller) -> None:
        try:
            await METHODS[method](self, params, caller)
        except ApiError as error:
            raise errors.BadBody(f"{method}: {error}") from None

    def _is_known(self, channel: str) -> bool:
        return find_namespace(self._namespaces(), channel) is not None

    # --- messages ---------------------------------------------------------------------------------------------------

    async def _publish(self, params: ApiParams, caller: Caller) -> Json:
        reply = await self._dispatcher.execute(messages.PUBLISH, _publish_request(params, params.channel), caller)
        return _position(reply)

    async def _broadcast(self, params: ApiParams, caller: Caller) -> Json:
        """Publish to several channels and return the outcome for each."""
        known = {index: channel for index, channel in enumerate(params.channels) if self._is_known(channel)}
        responses: list[Json] = [{"error": codes.error(codes.UNKNOWN_CHANNEL)}] * len(params.channels)
        if responses and not known:
            return {"responses": responses}

        steps = tuple(messages.Step(publish=_publish_request(params, channel)) for channel in known.values())
        batch = await self._dispatcher.execute(messages.BATCH, messages.Batch(steps=steps), caller)
        for index, step in zip(known, batch.replies, strict=True):
            responses[index] = _step_result(step)
        return {"responses": responses}

    async def _rpc(self, params: ApiParams, caller: Caller) -> Json:
        data = b"" if params.params is UNSET else bytes(params.params)
        call = messages.Call(name=name_of(params.method), data=data, codec="json" if data else "raw")
        answer = await self._dispatcher.execute(messages.CALL, call, attrs.evolve(caller, embeds_json=True))
        return {"data": _body_value(answer)}

    # --- channels ---------------------------------------------------------------------------------------------------

    async def _presence(self, params: ApiParams, caller: Caller) -> Json:
        presence = await self._fetch_members(params, caller)
        return {
            "presence": {
                member.session: client_info_of(member.user, member.session, None if member.unverified else member.info)
                for member in presence.members
            }
        }

    async def _presence_stats(self, params: ApiParams, caller: Caller) -> Json:
        presence = await self._fetch_members(params, caller)
        # Fetching the members has checked that the caller may see this channel's presence.
        name = _require_channel(params.channel)
        listed_users = [member.user for member in presence.members]
        user_count: Deferred[int] = Deferred()
        self._user_counter.count(caller.realm or "default", name, presence.count, listed_users, user_count.callback)
        return {"num_clients": presence.count, "num_users": await user_count}

    async def _fetch_members(self, params: ApiParams, caller: Caller) -> channels.MembersShown:
        request = channels.AskPresence(channel=_require_channel(params.channel))
        return await self._dispatcher.execute(channels.PRESENCE, request, caller)

    async def _history(self, params: ApiParams, caller: Caller) -> Json:
        since = params.since or StreamPosition()
        limit = PAGE_MAX if params.limit < 0 else min(params.limit, PAGE_MAX)
        request = channels.AskHistory(
            channel=_require_channel(params.channel),
            limit=limit,
            backwards=params.reverse,
            after=0 if params.reverse else since.offset,
            before=since.offset if params.reverse else 0,
        )

        history = await self._dispatcher.execute(channels.HISTORY, request, attrs.evolve(caller, embeds_json=True))
        if history.stale:
            raise errors.Unavailable(STALE)
        if since.epoch and since.epoch != history.epoch:
            raise ApiError(codes.UNRECOVERABLE)
        return {
            "publications": list(map(_message_json, history.messages)),
            "offset": history.last,
            "epoch": history.epoch,
        }

    async def _history_remove(self, params: ApiParams, caller: Caller) -> Json:
        request = channels.PurgeHistory(channel=_require_channel(params.channel))
        await self._dispatcher.execute(channels.PURGE, request, caller)
        return {}

    async def _channels(self, params: ApiParams, caller: Caller) -> Json:
        """List the channels that have subscribers, optionally filtered by a shell-style pattern."""
        if len(params.pattern) > PATTERN_CHARACTERS_MAX:
            raise ApiError(codes.BAD_REQUEST, f"pattern: at most {PATTERN_CHARACTERS_MAX} characters are allowed")
        matches: dict[str, Json] = {}
        after = ""
        while True:
            request = channels.ListChannels(limit=PAGE_MAX, after=after)
            page = await self._dispatcher.execute(channels.LIST_CHANNELS, request, caller)
            _require_answers(self._unchecked_nodes(session="", found=0, missing=page.missing))
            for channel in page.channels:
                name = channel_of(channel.channel)
                if not params.pattern or fnmatchcase(name, params.pattern):
                    matches[name] = {"num_clients": channel.members}

            after = page.next
            if len(matches) > CHANNELS_MAX:
                raise ApiError(codes.LIMIT_EXCEEDED, f"more than {CHANNELS_MAX} channels: give a pattern")
            if not after:
                return {"channels": matches}

    # --- users ------------------------------------------------------------------------------------------------------

    async def _subscribe(self, params: ApiParams, caller: Caller) -> Json:
        """Subscribe a user's sessions. If ``expire_at`` has passed, the subscription is over before it begins."""
        expires_in_s = min(params.expire_at - self._wall(), SECONDS_MAX) if params.expire_at else 0.0
        request = channels.Subscribe(
            channel=_require_channel(params.channel),
            user=_require_user(params),
            session=params.client,
            expires_in_s=expires_in_s,
        )
        if not params.expire_at or expires_in_s > 0:
            await self._dispatcher.execute(channels.SUBSCRIBE, request, caller)
        return {}

    async def _unsubscribe(self, params: ApiParams, caller: Caller) -> Json:
        """Unsubscribe a user, no matter whether the server or the client created the subscription."""
        name = _require_channel(params.channel)
        user = _require_user(params)
        if not params.client:
            await self._dispatcher.execute(channels.UNSUBSCRIBE, channels.Member(channel=name, user=user), caller)
        # As in Centrifugo, whose subscription tokens often have no issue time, the user may subscribe again.
        request = channels.Remove(channel=name, user=user, session=params.client, keep_tokens=True)
        removed = await self._dispatcher.execute(channels.REMOVE, request, caller)
        _require_answers(self._unchecked_nodes(params.client, removed.sessions, removed.missing))
        return {}

    async def _disconnect(self, params: ApiParams, caller: Caller) -> Json:
        """Disconnect one or all of a user's sessions, except those in the whitelist."""
        if not params.whitelist:
            _require_answers(await self._end_sessions(params, params.client, caller))
            return {}

        # A node that does not answer must not spare the sessions on the others, so the request fails only at the end.
        unchecked: list[Missing] = []
        after = ""
        while True:
            request = sessions.ListSessions(
                user=_require_user(params), session=params.client, limit=PAGE_MAX, after=after
            )
            page = await self._dispatcher.execute(sessions.LIST_SESSIONS, request, caller)
            unchecked += self._unchecked_nodes(params.client, len(page.sessions), page.missing)
            for entry in page.sessions:
                if entry.session not in params.whitelist:
                    unchecked += await self._end_sessions(params, entry.session, caller)
            after = page.next
            if not after:
                _require_answers(unchecked)
                return {}

    async def _end_sessions(self, params: ApiParams, session: str, caller: Caller) -> list[Missing]:
        """Close one of the user's sessions, or all if ``session`` is empty. Return the nodes where one may remain."""
        disconnect = params.disconnect or Disconnect()
        end = sessions.EndSessions(
            user=_require_user(params), session=session, text=disconnect.reason[:REASON_MAX], code=disconnect.code
        )
        ended = await self._dispatcher.execute(sessions.END_SESSIONS, end, caller)
        return self._unchecked_nodes(session, ended.sessions, ended.missing)

    async def _refresh(self, params: ApiParams, caller: Caller) -> Json:
        """Require the client to present a new token by ``expire_at``, or immediately if ``expired`` is set."""
        within_s = 0.0 if params.expired else max(0.0, params.expire_at - self._wall())
        if params.expired or params.expire_at:
            request = sessions.RefreshSessions(user=_require_user(params), session=params.client, within_s=within_s)
            refreshed = await self._dispatcher.execute(sessions.REFRESH_SESSIONS, request, caller)
            _require_answers(self._unchecked_nodes(params.client, refreshed.sessions, refreshed.missing))
        return {}

    def _unchecked_nodes(self, session: str, found: int, missing: tuple[Missing, ...]) -> list[Missing]:
        """Return the nodes that did not answer a request, and may have a session that it is for.

        A node without a link counts as down, and so has no sessions, unless it is this node that is cut off.

        Args:
            session: The only session that the request is for, or "".
            found: The number of sessions that the other nodes have found.
        """
        if session and found:
            return []
        if self._is_cut_off():
            return [*missing] or [Missing(node="unknown", why="this node is cut off from the others")]
        return [entry for entry in missing if entry.was_linked]

    # --- the node ---------------------------------------------------------------------------------------------------

    async def _info(self, params: ApiParams, caller: Caller) -> Json:
        status = await self._dispatcher.execute(node.SHOW_NODE, node.ShowNode(), caller)
        return {
            "nodes": [
                {
                    "uid": status.node,
                    "name": status.node,
                    "version": status.version,
                    "num_clients": status.connections,
                    "num_users": status.users,
                    "num_channels": status.channels,
                    "num_subs": 0,
                    "uptime": max(0, int(self._wall() - status.started_at_ms / 1000)),
                }
            ]
        }

    async def _batch(self, params: ApiParams, caller: Caller) -> Json:
        """Run the commands sequentially."""
        if len(params.commands) > messages.MANY_MAX:
            raise ApiError(codes.LIMIT_EXCEEDED, f"at most {messages.MANY_MAX} commands in a batch")

        replies: list[Json] = []
        for entry in params.commands:
            command = {name: value for name, value in entry.items() if bytes(value) != b"null"}
            if not command:  # null stands for the empty parameters of the only method
                command = entry
            method, data = next(iter(command.items()), ("", Raw(b"")))
            if method not in METHODS or method == "batch" or len(command) != 1:
                replies.append({"error": codes.error(codes.BAD_REQUEST, f"{method!r} is not allowed in a batch")})
                continue
            output = await self.execute(method, bytes(data), caller)
            replies.append(output if "error" in output else {method: output["result"]})
        return {"replies": replies}


METHODS: Final[Mapping[str, Method]] = {
    "publish": CentrifugoMethods._publish,
    "broadcast": CentrifugoMethods._broadcast,
    "subscribe": CentrifugoMethods._subscribe,
    "unsubscribe": CentrifugoMethods._unsubscribe,
    "disconnect": CentrifugoMethods._disconnect,
    "refresh": CentrifugoMethods._refresh,
    "presence": CentrifugoMethods._presence,
    "presence_stats": CentrifugoMethods._presence_stats,
    "history": CentrifugoMethods._history,
    "history_remove": CentrifugoMethods._history_remove,
    "channels": CentrifugoMethods._channels,
    "info": CentrifugoMethods._info,
    "rpc": CentrifugoMethods._rpc,
    "batch": CentrifugoMethods._batch,
}


class CentrifugoApi:
    """Serves the API over HTTP. ``wall`` returns the Unix time in seconds."""

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        user_counter: UserCounter,
        keys: ApiKeyAuthenticator,
        request_bytes_max: int,
        wall: Callable[[], float],
        namespaces: GetNamespaces = tuple,
        is_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        self._methods = CentrifugoMethods(dispatcher, user_counter, wall, namespaces, is_cut_off)
        self._dispatcher = dispatcher
        self._keys = keys
        self._limits = RouteLimits(request_bytes_max, 60.0, None)

    def routes(self) -> list[Route]:
        """Return the API's HTTP routes."""
        return [
            Route("POST", PATH, self._handle_legacy, self._limits),
            ShortcutRoute("POST", f"{PATH}/*", self._handle_request, self._limits, shortcut=self._publish_plain),
        ]

    async def _handle_request(self, request: Request) -> Response:
        method = request.rest.rstrip("/")
        if not method:
            return await self._handle_legacy(request)

        caller = await self._authenticate(request)
        data = await request.read()
        if method not in METHODS:
            raise HttpError(HTTPStatus.NOT_FOUND, f"there is no method {method!r}; there are {', '.join(METHODS)}")
        try:
            _decode_object(data or b"{}")
        except DECODE_ERRORS as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the body is not a JSON object: {describe_fault(error)}") from None

        output = await self._methods.execute(method, data, caller)
        if "error" in output:
            return _error_response(request, output["error"])
        return Response(msgspec.json.encode(output["result"] if method == "batch" else output), 200, [JSON, NO_STORE])

    def _publish_plain(self, request: Request, data: bytes) -> ShortcutResult:
        """Serve the usual request to ``publish``, with the same result as ``_handle_request``."""
        caller = self._keys.cached_backend_caller(request)
        frame = None if caller is None or request.rest != "publish" else self._methods.plain_publication(data)
        if caller is None or frame is None:
            return None
        try:
            receipt = self._dispatcher.publish(frame, with_trace_context(caller, request))
        except errors.RelayError as error:
            return _publish_failed(Failure(error), request)
        if isinstance(receipt, dict):
            return _encode_publish_result(receipt)
        return receipt.addCallbacks(_encode_publish_result, _publish_failed, errbackArgs=(request,))

    async def _handle_legacy(self, request: Request) -> Response:
        """Handle the legacy format, in which commands and replies are written one per line or as a list."""
        caller = await self._authenticate(request)
        data = await request.read()
        lines = [data] if is_json(data) else data.split(b"\n", messages.MANY_MAX)
        replies = []
        is_list = data.lstrip().startswith(b"[")
        try:
            if is_list:
                lines = [bytes(command) for command in msgspec.json.decode(data, type=_Commands)]
            commands = [_decode_params(line) for line in lines if line.strip()]
        except DECODE_ERRORS as error:
            raise HttpError(HTTPStatus.BAD_REQUEST, f"the body has no commands: {describe_fault(error)}") from None

        for command in commands:
            params = b"{}" if isinstance(command.params, UnsetType) else bytes(command.params)
            replies.append(msgspec.json.encode(await self._methods.execute(command.method, params, caller)))
        body = b"[%b]" % b",".join(replies) if is_list else b"\n".join(replies)
        return Response(body, headers=[JSON, NO_STORE])

    async def _authenticate(self, request: Request) -> Caller:
        caller = self._keys.identify_backend_caller(request)
        if not isinstance(caller, Caller):
            caller = await caller
        return with_trace_context(caller, request)


def _error_response(request: Request, fault: Json) -> Response:
    if request.get(b"x-centrifugo-error-mode") == b"transport":
        return Response(msgspec.json.encode(fault), HTTP_STATUS_BY_CODE.get(fault["code"], 400), [JSON, NO_STORE])
    return Response(msgspec.json.encode({"error": fault}), 200, [JSON, NO_STORE])


def _encode_publish_result(reply: Fields) -> bytes:
    return msgspec.json.encode({"result": _position(published_of(reply))})


def _publish_failed(failure: Failure, request: Request) -> Response:
    failure.trap(errors.RelayError)
    assert isinstance(failure.value, errors.RelayError)
    return _error_response(request, _convert_error(errors.number_of(failure.value), str(failure.value)))


def _decode_params(data: bytes) -> ApiParams:
    """Decode parameters as leniently as Centrifugo does: ignore the case of names, and treat null as absent."""
    with suppress(msgspec.ValidationError):  # Any other shape is converted below.
        plain = _decode_plain_publication(data)
        return ApiParams(channel=plain.channel, data=plain.data, idempotency_key=plain.idempotency_key)

    payloads: Json = {}
    options: Json = {}
    for key, raw in dict(_decode_object(data) or {}).items():
        name = key.lower()
        if name in _PAYLOADS:
            payloads[name] = raw
        elif name in ApiParams.__struct_fields__ or name in _ALIASES:
            value = msgspec.json.decode(raw)
            if value not in (None, "", []):
                options[_ALIASES.get(name, name)] = _normalize(value)

    if "commands" in payloads:
        payloads["commands"] = msgspec.json.decode(payloads["commands"], type=tuple[dict[str, Raw], ...] | None) or ()
    params = msgspec.convert(options, ApiParams, strict=False)
    if params.label_filter:
        raise msgspec.ValidationError("label_filter is not supported; select a connection with client")
    return msgspec.structs.replace(params, client=_selected_client(params), **payloads)


def _selected_client(params: ApiParams) -> str:
    """Return the ID of the only session that a request is for, or "" if it is for all of the user's sessions.

    ``session`` is either an ID, or the session address that a client of HTTP streaming was given.
    """
    if not params.session:
        return params.client
    _, target = parse_session_address(params.session)
    session_id = target.name or params.session
    if params.client not in ("", session_id):
        raise msgspec.ValidationError("client and session name different connections")
    return session_id


def _normalize(value: Any) -> Any:
    """Drop nulls, and turn integers such as user ids into text. Numeric parameters are converted back later."""
    if isinstance(value, dict):
        return {name: _normalize(item) for name, item in value.items() if item is not None}
    if isinstance(value, list):
        return [_normalize(item) for item in value]
    if type(value) is int:
        return str(value)
    return value


def _convert_error(number: int, text: str) -> Json:
    if number >= errors.APPLICATION_CODE_MIN:
        return codes.error(number, text or "error")
    return codes.error(codes.CODE_BY_RELAY_ERROR.get(number, codes.INTERNAL), text)


def _require_channel(channel: str) -> str:
    if not channel:
        raise ApiError(codes.BAD_REQUEST, "channel is needed")
    return name_of(channel)


def _require_user(params: ApiParams) -> str:
    if not params.user:
        raise ApiError(codes.BAD_REQUEST, "user is needed")
    return params.user


def _require_answers(unchecked: list[Missing]) -> None:
    if unchecked:
        first = unchecked[0]
        raise errors.Unavailable(f"node {first.node} has not confirmed it: {first.why}; try again", outcome="unknown")


def _publish_request(params: ApiParams, channel: str) -> messages.Publish:
    codec: Codec = "json"
    data = params.b64data if isinstance(params.data, UnsetType) else bytes(params.data)
    if not data:
        raise ApiError(codes.BAD_REQUEST, "data is needed")
    if params.b64data and not is_json(data):
        codec = "text" if text_or_raw(data) == kinds.TEXT else "raw"

    return messages.Publish(
        channel=_require_channel(channel),
        data=data,
        codec=codec,
        tags=params.tags,
        skip_history=params.skip_history,
        idempotency_key=params.idempotency_key,
    )


def _position(reply: messages.Published) -> Json:
    return {"offset": reply.offset, "epoch": reply.epoch} if reply.offset else {}


def _step_result(step: messages.Stepped) -> Json:
    if isinstance(step.error, Failed):
        return {"error": _convert_error(step.error.code, step.error.detail)}
    assert isinstance(step.publish, messages.Published)
    return {"result": _position(step.publish)}


def _body_value(message: MessageShown | messages.Called) -> Any:
    """Return a message body as Centrifuge's JSON clients receive it."""
    for value in (message.body, message.text, message.data):
        if value is not UNSET:
            return value
    return None


def _message_json(message: MessageShown) -> Json:
    output: Json = {"data": _body_value(message), "offset": message.offset}
    if message.session:
        output["info"] = client_info_of(message.user, message.session, publisher_info(message.metadata))
    if message.tags:
        output["tags"] = message.tags
    return output
