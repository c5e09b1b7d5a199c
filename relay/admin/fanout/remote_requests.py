"""Forwards admin requests between nodes.

    ``send_request`` ─▶ internode call (target ``operate``) ══▶ RemoteRequestHandler.pull ─▶ AdminDispatcher
            ◀── the MessagePack reply in chunks, or an error ══════◀─┘

The node that receives the original request checks that the caller may run the operation. The forwarded request includes
the caller's realm, and the channels, procedures and queues that the caller may use.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import aclosing
from typing import TYPE_CHECKING, Any, Final

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.logger import Logger
from zope.interface import implementer

from relay import errors
from relay.admin.dispatcher import AdminDispatcher, Caller, Reach
from relay.admin.schema.base import Operation, Request
from relay.admin.schema.catalog import OPERATIONS
from relay.core.auth.grant import pattern_lists, permit_from_lists
from relay.core.hub import error_message
from relay.core.permissions import permissions_for
from relay.interfaces import IRemoteAdmin
from relay.util.coroutines import start_coroutine
from relay.util.node_ids import NodeMask
from relay.wire import internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub

log = Logger()

CHUNK_BYTES: Final = 131_072
"""The maximum size of a reply chunk.

Client messages use the same link between the nodes, and a large chunk would delay them.
"""
REALM: Final = "-"
"""A placeholder realm, because every message between nodes must have one.

The caller's actual realm is in the request body and may be empty.
"""

OnReply = Callable[[Message], object]


class RemoteRequest(msgspec.Struct, array_like=True, frozen=True):
    """The body of a forwarded request. Later versions may append fields.

    Attributes:
        may: The caller's permissions. Each action, such as publish, maps to the name patterns allowed for it.
        user: The user that the permissions apply to.
        only: For a list operation, the names of the rows to return instead of a page.
        verbatim_bodies: As in ``Caller``.
        reach: As in ``Caller``.
    """

    request: msgspec.Raw
    who: str
    address: str
    realm: str
    may: dict[str, tuple[str, ...]]
    user: str
    only: tuple[str, ...] = ()
    verbatim_bodies: bool = False
    reach: Reach = "own"


_DECODER: Final = msgspec.msgpack.Decoder(RemoteRequest)
_encode: Final = msgspec.msgpack.encode


def encode_request(
    operation: Operation[Any, Any], request: Request, caller: Caller, only: tuple[str, ...] = ()
) -> Message:
    """Encode a request as a message for other nodes."""
    permissions = caller.name_permissions
    forwarded = RemoteRequest(
        request=msgspec.Raw(_encode(request)),
        who=caller.name,
        address=caller.address,
        realm=caller.realm,
        may=dict(pattern_lists(permissions.permit)),
        user=permissions.user,
        only=only,
        verbatim_bodies=caller.verbatim_bodies,
        reach=caller.reach,
    )
    return Message(kinds.PULL, operation.name, _encode(forwarded), kinds.MSGPACK)


def send_request(
    hub: Hub, node_mask: NodeMask, message: Message, timeout_s: float, run_to_completion: bool
) -> Deferred[bytes]:
    """Send a request to another node.

    Args:
        run_to_completion: Let the operation run to completion even after a timeout or cancellation.

    Returns:
        A Deferred that fires with the encoded reply or fails with a ``RelayError``.
    """
    remote_nodes = hub.remote_nodes
    assert remote_nodes is not None
    chunks: list[bytes] = []

    def on_reply(answer: Message | None) -> None:
        if result.called:
            return
        if answer is None:
            fail(errors.Unavailable("the link to it was lost"))
        elif answer.kind == kinds.ERROR:
            fail(decode_error(answer))
        else:
            chunks.append(answer.body)
            if not answer.flags & kinds.MORE:
                timeout.cancel()
                result.callback(b"".join(chunks))

    def fail(error: errors.RelayError) -> None:
        timeout.cancel()
        result.errback(error)

    def timed_out() -> None:
        if not run_to_completion:
            stop()
        result.errback(errors.DeadlineExceeded(f"no answer within {timeout_s:g} s (api.nodes_timeout_s)"))

    def cancelled(_: Deferred[bytes]) -> None:
        timeout.cancel()
        if not run_to_completion:
            stop()

    result: Deferred[bytes] = Deferred(cancelled)
    timeout = hub.wheel.call_later(timeout_s, timed_out)
    stop = remote_nodes.send_call(node_mask, REALM, Target(internode.OPERATE, message.name), message, None, on_reply)
    return result


def start_remote_stream(
    hub: Hub,
    node_mask: NodeMask,
    message: Message,
    on_item: Callable[[bytes], object],
    on_end: Callable[[errors.RelayError | None], object],
) -> Callable[[], None]:
    """Start a streaming operation on another node, and return a function that stops it.

    Args:
        on_item: Called with each encoded reply.
        on_end: Called with the error that ended the stream, or with None if the link was lost.
    """

    def on_reply(answer: Message | None) -> None:
        if answer is None:
            on_end(None)
        elif answer.kind == kinds.ERROR:
            on_end(decode_error(answer))
        else:
            on_item(answer.body)

    assert hub.remote_nodes is not None
    return hub.remote_nodes.send_call(
        node_mask, REALM, Target(internode.OPERATE, message.name), message, None, on_reply
    )


def decode_error(answer: Message) -> errors.RelayError:
    """Decode an error frame into an exception."""
    return errors.from_wire(
        answer.get(kinds.ERROR_CODE, 0),
        answer.body.decode("utf-8", "replace"),
        temporary=answer.get(kinds.TEMPORARY, False),
        outcome=answer.get(kinds.OUTCOME, "unknown"),
    )


@implementer(IRemoteAdmin)
class RemoteRequestHandler:
    """Runs admin requests that other nodes have forwarded.

    ``workers`` is True if the requests come from other worker processes of this same node.
    """

    def __init__(self, dispatcher: AdminDispatcher, workers: bool = False) -> None:
        self._dispatcher = dispatcher
        self._is_between_workers = workers

    def pull(self, message: Message, reply: OnReply) -> Callable[[], None]:
        """Start a forwarded operation and return a function that cancels it. Raise ``RelayError`` if it is invalid."""
        operation = OPERATIONS.get(message.name)
        if operation is None or (operation.nodes == "here" and not self._is_between_workers):
            raise errors.Unsupported(f"this node's version does not support {message.name!r} from other nodes")

        try:
            forwarded = _DECODER.decode(message.body)
            request = msgspec.msgpack.decode(forwarded.request, type=operation.request)
        except msgspec.MsgspecError as error:
            raise errors.BadBody(f"this node's version does not understand the request: {error}") from None

        permit = permit_from_lists(forwarded.may)
        caller = Caller(
            name=forwarded.who,
            address=forwarded.address,
            realm=forwarded.realm,
            reach=forwarded.reach,
            forwarded=True,
            only_rows=forwarded.only,
            verbatim_bodies=forwarded.verbatim_bodies,
            name_permissions=permissions_for(permit, forwarded.user),
        )
        work: Deferred[None] = start_coroutine(self._execute(operation, request, caller, reply))
        return work.cancel if operation.is_read_only else _ignore_cancel

    async def _execute(self, operation: Operation[Any, Any], request: Request, caller: Caller, reply: OnReply) -> None:
        try:
            if operation.is_streaming:
                # Stream replies until the requesting node cancels.
                async with aclosing(self._dispatcher.start_stream(operation, request, caller)) as replies:
                    async for item in replies:
                        reply(Message(kinds.REPLY, "", _encode(item), kinds.MSGPACK, kinds.MORE))
                return
            body = _encode(await self._dispatcher.execute(operation, request, caller))
        except errors.RelayError as error:
            reply(error_message(error, 0))
        except CancelledError:
            return
        except Exception:  # noqa: BLE001 - a bug must fail only this request
            log.failure("{operation} failed for another node", operation=operation.name)
            reply(error_message(errors.InternalError(), 0))
        else:
            last_start = max(0, len(body) - 1) // CHUNK_BYTES * CHUNK_BYTES
            for start in range(0, last_start + 1, CHUNK_BYTES):
                flags = kinds.MORE if start < last_start else 0
                reply(Message(kinds.REPLY, "", body[start : start + CHUNK_BYTES], kinds.MSGPACK, flags))


def _ignore_cancel() -> None:
    """Ignore a cancellation: operations that change state always run to completion."""
