"""Converts the rows of a PostgreSQL outbox into API operations."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import msgspec

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import messages
from relay.admin.schema.base import Operation
from relay.bridges.brokers.interfaces import RowCommand, RowParser
from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config.bridges import Source
from relay.core.hub import Hub
from relay.core.internode.interfaces import Reachability
from relay.errors import BadBody
from relay.node.core import CoreService
from relay.node.service import NodeServices

OPERATIONS: Final[dict[str, Operation[Any, Any]]] = {
    "publish": messages.PUBLISH,
    "broadcast": messages.BROADCAST,
    "push": messages.PUSH,
    "enqueue": messages.ENQUEUE,
}


def create_row_parser(node: NodeServices, source: Source) -> RowParser:
    """Return the parser for the source's ``format``."""
    caller = Caller(name=f"outbox {source.name}", realm=source.realm, needs_all_nodes=True)
    for integration in BUILTIN_INTEGRATIONS:
        parser = integration.outbox_parser(node, source.format, caller)
        if parser is not None:
            return partial(_parse_foreign_row, node[CoreService].hub, parser)
    return partial(_parse_row, node[CoreService].dispatcher, caller)


def _parse_foreign_row(hub: Hub, parser: RowParser, method: str, payload: str, key: str) -> Sequence[RowCommand]:
    """Parse another system's row. Operations on sessions, such as a disconnect, must reach every node too."""
    commands = parser(method, payload, key)
    if method in OPERATIONS or hub.reachability is None:
        return commands
    return [partial(_execute_on_all_nodes, hub.reachability, command) for command in commands]


async def _execute_on_all_nodes(reachability: Reachability, command: RowCommand) -> None:
    mark = reachability.require_all()
    await command()
    await reachability.confirm(mark)


def _parse_row(dispatcher: AdminDispatcher, caller: Caller, method: str, payload: str, key: str) -> list[RowCommand]:
    operation = OPERATIONS.get(method)
    if operation is None:
        raise BadBody(f"the method must be one of {', '.join(OPERATIONS)}, not {method!r}")
    try:
        request = msgspec.json.decode(payload, type=operation.request)
    except (msgspec.DecodeError, RecursionError) as error:
        raise BadBody(f"{method}: {error}") from None

    # Such a push is for a procedure, and would block its partition for as long as that has no provider.
    if method == "push" and not (request.user or request.session or request.everybody or request.queue):
        raise BadBody("push: give a user, a session, a queue or everybody")
    if not request.idempotency_key:
        request = msgspec.structs.replace(request, idempotency_key=key)
    if method != "broadcast":
        return [partial(dispatcher.execute, operation, request, caller)]

    # Each channel has its own command, so that a retry continues with the channel that failed.
    content = msgspec.structs.asdict(request)
    channels = content.pop("channels")
    publications = [messages.Publish(channel=channel, **content) for channel in channels]
    return [partial(dispatcher.execute, messages.PUBLISH, publication, caller) for publication in publications]
