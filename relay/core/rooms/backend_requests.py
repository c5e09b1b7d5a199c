"""Takes a back end's or plugin's request to a room on any node, where it calls a marked method or closes the room."""

from __future__ import annotations

from functools import partial

from relay import errors
from relay.core.rooms.messages import BackendCall, BackendRequest, CloseRequest, FindRequest
from relay.core.rooms.runner import RoomRunner
from relay.core.rooms.transport import LOCAL, RoomTransport
from relay.wire import kinds
from relay.wire._handler_errors import for_caller
from relay.wire.message import Message
from relay.wire.rooms import JoinCriteria


async def send_backend_request(nodes: RoomTransport, realm: str, request: BackendRequest) -> bytes:
    """Find the room, send it the request once, and return the result as JSON. Raises ``RelayError``."""
    responses = await nodes.search.locate(realm, FindRequest(JoinCriteria(request.room)))
    # If no node lists the room, this node's host can tell whether it is gone or is being recovered.
    running = [node for node, response in responses.items() if response.rooms]
    keeping = [node for node, response in responses.items() if response.is_set_aside]
    home = (running or keeping or [LOCAL])[0]
    return await nodes.request(home, realm, request, bytes, timeout_factor=2)


def answer_backend_request(runner: RoomRunner, request: BackendRequest) -> bytes:
    """Apply a request to a running room, and return the result as JSON. Raises ``RelayError``."""
    if isinstance(request, CloseRequest):
        runner.close("operator")
        runner.step()  # A slow room's next step may be ten seconds away.
        return b"null"
    return _call_method(runner, request)


def _call_method(runner: RoomRunner, call: BackendCall) -> bytes:
    method = runner.room_type.backend_methods.get(call.method)
    if method is None:
        raise errors.NoProvider(f"{call.room} has no method {call.method!r} with @backend_method", temporary=False)

    # Validators are the application's code too.
    arguments = runner.call("backend_method", call.arguments, function=method.decode_arguments)
    try:
        result: bytes = runner.call("backend_method", function=partial(method.invoke, runner.room, arguments))
        runner.environment.hub.check_size(Message(kinds.REPLY, body=result))
    except errors.RelayError as error:
        raise for_caller(error, call.method) from None
    return result
