"""The gRPC front end of Cable's API, ``pb.CableService``. The logic is in ``relay.compat.cable.api``."""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.admin.auth import with_trace_context
from relay.admin.dispatcher import Caller
from relay.admin.grpc.error_details import to_grpc_error
from relay.admin.rest import problems
from relay.compat.cable.api import CableApi, CableContext
from relay.http.message import Request
from relay.wire.protobuf_fields import FlatMessage, Malformed, flat, read_fields

PREFIX: Final = "/pb.CableService/"
PATHS: Final = tuple(
    PREFIX + each
    for each in (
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


async def handle_request(context: CableContext, request: Request, message: bytes) -> bytes:
    """Authenticate and run a request for one of ``PATHS``, and return the encoded response."""
    found = context.keys.backend_caller(request)
    methods = CableApi(context, with_trace_context(found if isinstance(found, Caller) else await found, request))
    try:
        return await _dispatch(methods, request.path.removeprefix(PREFIX), message)
    except (Malformed, UnicodeDecodeError) as error:
        raise to_grpc_error(problems.problem_of(errors.BadBody(f"the request cannot be read: {error}"))) from None
    except errors.RelayError as error:
        raise to_grpc_error(problems.problem_of(error)) from None


async def _dispatch(methods: CableApi, name: str, message: bytes) -> bytes:
    decoded = FlatMessage(message)
    if name == "KickNode":
        await methods.kick_node(decoded.number(1))
        return b""
    if name == "SendToAll":
        return flat(*enumerate(await methods.send_to_all(*_content(message, 1)), 1))
    target = decoded.data(1).decode()
    match name:
        case "IsOnline":
            return flat((1, await methods.is_online(target)))
        case "SendToUser" | "SendToChannel":
            send = methods.send_to_user if name == "SendToUser" else methods.send_to_channel
            return flat(*enumerate(await send(target, *_content(message, 2)), 1))
        case "ListChannels":
            roles = await methods.channels_of(target)
            return flat(*((1, flat((1, key.encode()), (2, role.encode()))) for key, role in roles.items()))
        case "KickUser":
            await methods.kick_user(target)
        case "StartListener" | "StopListener":
            await methods.switch_listeners(target, name == "StartListener")
        case _:
            entries = [
                FlatMessage(each) for field, each in read_fields(message) if field == 2 and isinstance(each, bytes)
            ]
            roles = {each.data(1).decode(): each.data(2).decode() for each in entries}
            await (methods.join if name == "JoinChannel" else methods.leave)(target, roles)
    return b""


def _content(message: bytes, first: int) -> tuple[int, bytes]:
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
