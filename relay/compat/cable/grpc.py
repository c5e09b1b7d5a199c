"""The gRPC front end of Cable's API, ``pb.CableService``. The logic is in ``relay.compat.cable.api``."""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.admin.auth import with_trace_context
from relay.admin.dispatcher import Caller
from relay.admin.grpc.error_details import to_grpc_error
from relay.admin.rest import problems
from relay.compat.cable.api import CableApi, CableContext
from relay.http.request import Request
from relay.wire.protobuf_fields import FlatMessage, Malformed, encode_flat_message, read_fields

PREFIX: Final = "/pb.CableService/"
PATHS: Final = tuple(
    PREFIX + method
    for method in (
        "IsOnline",
        "KickUser",
        "KickNode",
        "SendToAll",
        "SendToUser",
        "SendToChannel",
        "JoinChannel",
        "LeaveChannel",
        "ListChannels",
        "StartListener",
        "StopListener",
    )
)

# The numbers of the protobuf fields: in requests, in responses, and in the entries of a map.
TARGET: Final = 1
ROLES: Final = 2
RESULT: Final = 1
ADDRESSED: Final = 1
REACHED: Final = 2
MAP_KEY: Final = 1
MAP_VALUE: Final = 2


async def handle_request(context: CableContext, request: Request, message: bytes) -> bytes:
    """Authenticate and run a request for one of ``PATHS``, and return the encoded response."""
    caller = context.keys.identify_backend_caller(request)
    if not isinstance(caller, Caller):
        caller = await caller
    api = CableApi(context, with_trace_context(caller, request))

    try:
        return await _dispatch(api, request.path.removeprefix(PREFIX), message)
    except (Malformed, UnicodeDecodeError) as error:
        raise to_grpc_error(problems.problem_of(errors.BadBody(f"the request cannot be read: {error}"))) from None
    except errors.RelayError as error:
        raise to_grpc_error(problems.problem_of(error)) from None


async def _dispatch(api: CableApi, name: str, message: bytes) -> bytes:
    decoded = FlatMessage(message)
    if name == "KickNode":
        await api.kick_node(decoded.number(TARGET))
        return b""
    if name == "SendToAll":
        addressed, reached = await api.send_to_all(*_read_kind_and_payload(message, first=1))
        return encode_flat_message((ADDRESSED, addressed), (REACHED, reached))

    target = decoded.data(TARGET).decode()
    match name:
        case "IsOnline":
            return encode_flat_message((RESULT, await api.is_online(target)))
        case "SendToUser" | "SendToChannel":
            send = api.send_to_user if name == "SendToUser" else api.send_to_channel
            addressed, reached = await send(target, *_read_kind_and_payload(message, first=2))
            return encode_flat_message((ADDRESSED, addressed), (REACHED, reached))
        case "ListChannels":
            roles = await api.channels_of(target)
            entries = [
                encode_flat_message((MAP_KEY, channel.encode()), (MAP_VALUE, role.encode()))
                for channel, role in roles.items()
            ]
            return encode_flat_message(*((RESULT, entry) for entry in entries))
        case "KickUser":
            await api.kick_user(target)
        case "StartListener" | "StopListener":
            await api.switch_listeners(target, enabled=name == "StartListener")
        case "JoinChannel":
            await api.join(target, _read_roles(message))
        case "LeaveChannel":
            await api.leave(target, _read_roles(message))
    return b""


def _read_roles(message: bytes) -> dict[str, str]:
    """Decode the field that maps channels to roles."""
    roles = {}
    for field, value in read_fields(message):
        if field == ROLES and isinstance(value, bytes):
            entry = FlatMessage(value)
            roles[entry.data(MAP_KEY).decode()] = entry.data(MAP_VALUE).decode()
    return roles


def _read_kind_and_payload(message: bytes, first: int) -> tuple[int, bytes]:
    """Return the kind and payload of a send request.

    They are normally in the protobuf fields numbered ``first`` and ``first + 1``. Earlier versions of Cable put a QoS
    level in field ``first``, the kind in ``first + 1`` and the payload in ``first + 2``. A request is assumed to have
    this older layout if field ``first + 1`` is a number or field ``first + 2`` is present.
    """
    fields = dict(read_fields(message))
    if isinstance(fields.get(first + 1), int) or first + 2 in fields:
        first += 1
    decoded = FlatMessage(message)
    return decoded.number(first), decoded.data(first + 1)
