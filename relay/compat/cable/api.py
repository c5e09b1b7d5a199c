"""The server API of the Cable messaging server, implemented with relay's admin operations.

A back end that was written for Cable works unchanged, except that it must send an API key.

``CableApi`` holds the logic. The HTTP front end is in this module and the gRPC one in ``relay.compat.cable.grpc``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import parse_qsl

import attrs
import msgspec

from relay import errors
from relay.admin.auth import CHALLENGE, THIS_MACHINE, ApiKeyAuthenticator, with_trace_context
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.rest import problems
from relay.admin.rest.csrf import has_fetch_metadata, is_cross_origin
from relay.admin.schema import channels, cluster, listeners, messages, node, sessions, status, users
from relay.admin.schema.base import PAGE_MAX, Operation, Reply
from relay.admin.schema.base import Request as AdminRequest
from relay.compat.cable.protocol.mapping import KIND, NAMES, TO_ALL, guess_codec
from relay.config import Config, Listener
from relay.dialects.length_prefixed import parse_integer
from relay.dialects.registry import CABLE, GRPC
from relay.http.message import JSON, NO_STORE, HttpError, Response, RouteLimits
from relay.http.request import Request
from relay.http.site import Route, health_route
from relay.node.admin import AdminService
from relay.node.auth import redis_user_directory
from relay.node.core import CoreService
from relay.node.listeners import ListenersService
from relay.node.service import NodeServices
from relay.wire import kinds, names
from relay.wire.size_limits import describe_fault

if TYPE_CHECKING:
    from relay.redis.users import RedisUserDirectory

DeliveryCounts = tuple[int, int]
"""Two counts: the sessions to which a message was addressed, and the sessions to which it was delivered."""

USERS_MAX: Final = 100_000
PARAMETERS_MAX: Final = 16
TEXT: Final = (b"Content-Type", b"text/plain; charset=utf-8")


@attrs.frozen
class CableContext:
    """The parts of a node that Cable's API uses.

    Attributes:
        listeners: Returns all of the node's listeners by label, including those that are not open.
        directory: The users' channels in Redis, if the node has ``redis.users``.
    """

    dispatcher: AdminDispatcher
    keys: ApiKeyAuthenticator
    config: Config
    listeners: Callable[[], Mapping[str, Listener]]
    directory: RedisUserDirectory | None = None

    @classmethod
    def from_node(cls, node: NodeServices) -> CableContext:
        """Collect the parts from a node, which may still be creating its listeners."""
        return cls(
            dispatcher=node[CoreService].dispatcher,
            keys=node[AdminService].api.keys,
            config=node.config,
            listeners=lambda: node[ListenersService].control.all_listeners(),
            directory=redis_user_directory(node),
        )


class CableApi:
    """Runs Cable's API methods on behalf of one caller. Every method may raise ``RelayError``."""

    def __init__(self, context: CableContext, caller: Caller) -> None:
        self._context = context
        self._caller = caller
        directory = context.directory
        is_writable = directory is not None and directory.is_writable(caller.realm or "default")
        self._directory = directory if is_writable else None

    async def is_online(self, user: str) -> bool:
        """Return whether the user has a session on any node."""
        return (await self._execute(users.SHOW_USER, user=user)).sessions > 0

    async def kick_user(self, user: str) -> None:
        """End all of the user's sessions."""
        if not user:
            raise errors.BadBody("uid is needed")
        await self._execute(sessions.END_SESSIONS, user=user)

    async def kick_node(self, number: int) -> None:
        """Remove a node from the cluster."""
        await self._execute(cluster.REMOVE_MEMBER, node=number)

    async def send_to_all(self, kind: int, payload: bytes) -> DeliveryCounts:
        """Send a message to every session in the realm."""
        reply = await self._execute(
            messages.PUSH, name=_push_name(kind), everybody=True, metadata=TO_ALL, **_body_fields(payload)
        )
        return reply.addressed, reply.reached

    async def send_to_user(self, user: str, kind: int, payload: bytes) -> DeliveryCounts:
        """Send a message to a user's sessions. It is not an error if the user is offline."""
        if not user:
            raise errors.BadBody("uid is needed")
        try:
            reply = await self._execute(messages.PUSH, name=_push_name(kind), user=user, **_body_fields(payload))
        except errors.NoReceiver:
            return 0, 0
        return reply.addressed, reply.reached

    async def send_to_channel(self, channel: str, kind: int, payload: bytes) -> DeliveryCounts:
        """Publish a message to a channel's subscribers."""
        metadata = {KIND: str(kind)} if _push_name(kind) != NAMES[0] else {}
        reply = await self._execute(
            messages.PUBLISH, channel=names.to_name(channel), metadata=metadata, **_body_fields(payload)
        )
        return reply.reached, reply.reached

    async def join(self, user: str, roles: Mapping[str, str]) -> None:
        """Add the user to the channels in ``roles``, which maps each channel to the user's role in it."""
        for channel, role in _validate_roles(roles):
            await self._execute(channels.SUBSCRIBE, channel=channel, user=user, role=role)
        if self._directory is not None:
            await self._directory.add(user, roles)

    async def leave(self, user: str, roles: Mapping[str, str]) -> None:
        """Remove the user from the channels that are the keys of ``roles``."""
        for channel, _ in _validate_roles(roles):
            await self._execute(channels.UNSUBSCRIBE, channel=channel, user=user)
        if self._directory is not None:
            await self._directory.remove(user, list(roles))

    async def channels_of(self, user: str) -> dict[str, str]:
        """Return the user's channels, with the user's role in each."""
        user_info = await self._execute(users.SHOW_USER, user=user)
        stored = {} if self._directory is None else await self._directory.read_channels(user)
        return {names.to_text(membership.channel): membership.role for membership in user_info.memberships} | stored

    async def switch_listeners(self, network: str, enabled: bool) -> None:
        """Start or stop the listeners for one of Cable's networks, such as ``wss``, on every node."""
        cluster_status = await self._execute(status.STATUS)
        labels = [label for label, listener in self._context.listeners().items() if network_of(listener) == network]
        if not network or not labels:
            raise errors.NotFound(f"no listener or standby listener serves Cable's clients over {network!r}")

        config = self._context.config
        # Outside a cluster, each worker appears as a node, although the workers share their listeners.
        if config.cluster is not None or config.workers == 1:
            nodes = [member.node for member in cluster_status.views]
        else:
            nodes = [""]
        operation: Operation[Any, Any] = listeners.START_LISTENER if enabled else listeners.STOP_LISTENER
        for number in nodes:
            for label in labels:
                await self._execute(operation, listener=label, node=number)

        if cluster_status.missing:
            silent_nodes = ", ".join(member.node for member in cluster_status.missing)
            raise errors.Unavailable(f"these nodes did not answer, so their listeners are unchanged: {silent_nodes}")

    async def users_of(self, number: str) -> list[str]:
        """List the users on node ``number``, or on all nodes if it is empty."""
        user_names: list[str] = []
        after = ""
        while len(user_names) < USERS_MAX:
            page = await self._execute(users.LIST_USERS, node=number, after=after, limit=PAGE_MAX)
            user_names += [entry.user for entry in page.users]
            after = page.next
            if not after:
                return user_names
        raise errors.LimitExceeded(f"more than {USERS_MAX} users; use relay's paginated user.list instead")

    async def inspect(self) -> Reply:
        """Return the node's status, in relay's format rather than Cable's."""
        return await self._execute(node.SHOW_NODE)

    async def _execute[ReplyT: Reply](self, operation: Operation[Any, ReplyT], **fields: object) -> ReplyT:
        try:
            request: AdminRequest = msgspec.convert(fields, operation.request)
        except msgspec.ValidationError as error:
            raise errors.BadBody(str(error)) from None
        reply: ReplyT = await self._context.dispatcher.execute(operation, request, self._caller)
        return reply


def network_of(listener: Listener) -> str:
    """Return Cable's name for a listener's network, such as ``tcp`` or ``wss``.

    Return "" if the listener does not serve Cable clients, or if it also serves the HTTP or gRPC API.
    """
    if CABLE not in listener.protocols or not {"http", GRPC}.isdisjoint(listener.protocols):
        return ""
    if listener.transport != "stream":
        return listener.transport
    if "websocket" in listener.protocols:
        return "ws" if listener.tls is None else "wss"
    return "tcp" if listener.tls is None else "tls"


def _push_name(kind: int) -> str:
    if not 0 <= kind < len(NAMES):
        raise errors.BadBody(f"kind: expected 0 to {len(NAMES) - 1}")
    return NAMES[kind]


def _body_fields(payload: bytes) -> dict[str, object]:
    return {"data": payload, "codec": kinds.CODECS[guess_codec(payload)]}


def _validate_roles(roles: Mapping[str, str]) -> list[tuple[str, str]]:
    if not 1 <= len(roles) <= messages.MANY_MAX:
        raise errors.BadBody(f"channels: expected 1 to {messages.MANY_MAX}")
    return [(names.to_name(channel), role) for channel, role in roles.items()]


# --- over HTTP ------------------------------------------------------------------------------------------------------


class _Member(msgspec.Struct):
    """The body of /joinChannel and /leaveChannel."""

    uid: str
    channels: dict[str, str]


class _Node(msgspec.Struct):
    """The body of /kickNode."""

    id: int


def _decode_object(data: bytes) -> dict[str, object]:
    """Decode a JSON object and convert its keys to lower case, because Cable accepts them in any case."""
    return {key.lower(): value for key, value in msgspec.json.decode(data, type=dict[str, object]).items()}


async def _dispatch(api: CableApi, request: Request, data: bytes) -> object:
    """Run the method for the request's path. Return the JSON result, or None if the response is just ``ok``."""
    query = dict(parse_qsl(request.query, max_num_fields=PARAMETERS_MAX))
    user = query.get("uid", "")
    if not user and request.path in ("/isOnline", "/listChannels", "/kickUser"):
        raise errors.BadBody("the query parameter uid is required")

    match request.path:
        case "/inspect":
            return [await api.inspect()]
        case "/isOnline":
            return {"online": await api.is_online(user)}
        case "/listChannels":
            return await api.channels_of(user)
        case "/listUsers":
            return await api.users_of(query.get("nodeId", ""))
        case "/kickUser":
            await api.kick_user(user)
        case "/kickNode":
            await api.kick_node(msgspec.convert(_decode_object(data), _Node).id)
        case "/joinChannel" | "/leaveChannel":
            member = msgspec.convert(_decode_object(data), _Member)
            change_membership = api.join if request.path == "/joinChannel" else api.leave
            await change_membership(member.uid, member.channels)
        case _:
            addressed, reached = await _send_message(api, request, data)
            return {"total": addressed, "success": reached}
    return None


def _send_message(api: CableApi, request: Request, data: bytes) -> Awaitable[DeliveryCounts]:
    def header(name: bytes) -> str:
        return (request.get(b"message-" + name) or b"").decode()

    kind = parse_integer(header(b"kind") or "0")
    if kind is None:
        raise errors.BadBody("message-kind: a number expected")
    if request.path == "/sendToUser":
        return api.send_to_user(header(b"uid"), kind, data)
    if request.path == "/sendToChannel":
        return api.send_to_channel(header(b"channel"), kind, data)
    return api.send_to_all(kind, data)


async def _serve(context: CableContext, request: Request) -> Response:
    if is_cross_origin(request):
        # /kickUser changes state with a GET request, which any web page can make a browser send.
        raise HttpError(HTTPStatus.FORBIDDEN, "pages of other origins may not use this API")

    caller = context.keys.identify_backend_caller(request)
    if not isinstance(caller, Caller):
        caller = await caller
    caller = with_trace_context(caller, request)
    if caller.source == THIS_MACHINE and not has_fetch_metadata(request):
        raise HttpError(HTTPStatus.UNAUTHORIZED, "without an API key, use localhost or 127.0.0.1", CHALLENGE)

    data = await request.read()
    try:
        result = await _dispatch(CableApi(context, caller), request, data)
    except (msgspec.DecodeError, ValueError, RecursionError) as error:
        raise HttpError(HTTPStatus.BAD_REQUEST, f"the request cannot be read: {describe_fault(error)}") from None
    except errors.RelayError as error:
        problem = problems.problem_of(error)
        if problem.status == HTTPStatus.UNPROCESSABLE_ENTITY:
            raise HttpError(HTTPStatus.BAD_REQUEST, str(error)) from None
        raise HttpError(problem.status, str(error)) from None

    if result is None:
        return Response(b"ok", headers=[TEXT, NO_STORE])
    return Response(msgspec.json.encode(result), headers=[JSON, NO_STORE])


def routes(context: CableContext, ready: Callable[[], bool]) -> list[Route]:
    """Return the HTTP routes of Cable's API. ``ready`` reports the node's readiness for ``/health``."""

    async def health(request: Request) -> Response:
        if not ready():
            raise HttpError(HTTPStatus.SERVICE_UNAVAILABLE, "the node is not ready")
        return Response(b"ok", headers=[TEXT, NO_STORE])

    serve = partial(_serve, context)
    limits = RouteLimits(context.config.api.request_bytes_max, 60.0, None)
    paths = {
        "GET": ("/inspect", "/isOnline", "/kickUser", "/listChannels", "/listUsers"),
        "POST": ("/kickNode", "/sendToAll", "/sendToUser", "/sendToChannel", "/joinChannel", "/leaveChannel"),
    }
    served = [Route(method, path, serve, limits) for method, method_paths in paths.items() for path in method_paths]
    return [health_route("/health", health), *served]
