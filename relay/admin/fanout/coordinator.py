"""Sends an admin request to all relevant nodes, so that any node can answer for the whole cluster.

    AdminDispatcher ─▶ FanoutCoordinator ─┬─▶ the local handler
                                          └─▶ ``remote_requests`` ══▶ the handler on each other node

``Operation.nodes`` determines which nodes receive the request. Each node must respond within a time limit. ``merge``
combines the replies field by field, and ``merge_pages`` combines paginated lists. The result lists the nodes that did
not respond.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final, TypeVar

import attrs
import msgspec
from msgspec import structs
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import deferLater

from relay import errors
from relay.admin.fanout.merge import merged, set_origin
from relay.admin.fanout.merge_pages import join
from relay.admin.fanout.remote_requests import call_legacy_node, encode_request, send_request
from relay.admin.schema.base import FromNodes, Missing, Operation, Reply, Request
from relay.wire.internode import ERRANDS, NodeInfo, node_of, worker_of

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.config.api import Api
    from relay.core.hub import Hub

RequestT = TypeVar("RequestT", bound=Request)
ReplyT = TypeVar("ReplyT", bound=Reply)
Handler = Callable[[Any, "Caller"], Any]
Answers = dict[int, Reply | errors.RelayError]
"""Each node's reply or error, by node number.

``NotFound`` means that the node has no matching data. Any other error means that the node failed.
"""

ALL: Final = "all"
HERE: Final = "here"
PROCESS: Final = "process"
PRIMARIES: Final = "primaries"
LEADER: Final = "leader"


class FanoutCoordinator:
    """Chooses the nodes that run an operation, queries them and merges their replies.

    Args:
        members: Returns the numbers of all nodes that are expected to be up, as far as they are known.
        first: The process number of this node's primary worker, or 0 if the node has no worker processes.
        leader: Returns the leader's node number, or 0 if it is unknown.
        cluster: Whether the node is in a cluster. If it is, each worker's data is reported under the number of its
            node. If it is not, all other processes are workers of this node, and each is shown as a separate node.
    """

    def __init__(
        self,
        hub: Hub,
        config: Api,
        members: Callable[[], Iterable[int]],
        first: int = 0,
        leader: Callable[[], int] = lambda: 0,
        cluster: bool = False,
    ) -> None:
        self._cluster = cluster
        self._first = first
        self._hub = hub
        self._config = config
        self._members = members
        self._leader = leader

    def configure(self, config: Api) -> None:
        """Apply new limits."""
        self._config = config

    def is_local(self, operation: Operation[Any, Any], request: Request) -> bool:
        """Return True if this process can handle the request on its own."""
        if operation.nodes == PROCESS:
            return not self._first and not getattr(request, "node", "")
        if operation.nodes == LEADER:
            remote_nodes = self._hub.remote_nodes
            return remote_nodes is None or self._leader() in (0, remote_nodes.node)
        return operation.nodes == HERE and (operation.permission == "publish" or not self._is_secondary_worker())

    def _is_secondary_worker(self) -> bool:
        """Return True if this process is a worker other than the node's primary worker."""
        remote_nodes = self._hub.remote_nodes
        return self._first > 0 and remote_nodes is not None and remote_nodes.node != self._first

    async def execute(
        self, operation: Operation[RequestT, ReplyT], request: RequestT, caller: Caller, handler: Handler
    ) -> ReplyT:
        """Run the operation on every target node and return the merged reply, or raise ``RelayError``.

        ``handler`` is the local handler.
        """
        local_node, nodes = self.select_nodes(operation, request)
        pending = FanoutRequest(self._hub, self._config.nodes_timeout_s, operation, caller, handler, local_node)
        answers = await pending.send_all(nodes, request)
        replies = _replies(answers, local_node)
        reply: Any  # The operation's reply type.
        if operation.pages is None or len(replies) == 1:
            reply = merged(replies)
        else:
            reply = await join(
                operation.pages, request, answers, pending.send_each, lambda: deferLater(self._hub.clock, 0)
            )
        if isinstance(reply, FromNodes):
            missing = tuple(Missing(node=str(node), why=why) for node, why in _missing(answers).items())
            reply = structs.replace(reply, answered=len(set(map(node_of, answers))) - len(missing), missing=missing)
        finalized: ReplyT = reply.finalized()
        return finalized

    def select_nodes(self, operation: Operation[Any, Any], request: Request) -> tuple[int, dict[int, NodeInfo | None]]:
        """Select the nodes that a request is for.

        Returns:
            A pair. The first item is this node's number, or 0 if it is standalone. The second maps the number of each
            target node to its ``NodeInfo``, or to None for this node.

        Raises:
            NotFound: If the request names an unknown node.
            BadBody: If the request is for all nodes, but the operation can run on only one node at a time.
        """
        requested_node, remote_nodes = getattr(request, "node", ""), self._hub.remote_nodes
        local_node = 0 if remote_nodes is None else remote_nodes.node
        if remote_nodes is not None and operation.nodes == LEADER:
            leader = self._leader()
            return local_node, {
                leader: next((each for each in remote_nodes.others() if each.node == leader), NodeInfo(leader, 0, ()))
            }
        fans_out = operation.nodes in (ALL, PROCESS) or issubclass(operation.reply, FromNodes)
        if self._first and not requested_node and fans_out and operation.nodes in ("one", PROCESS):
            requested_node = (
                str(self._first) if self._cluster else ALL if operation.nodes == "one" else ""
            )  # all workers
        known: dict[int, NodeInfo | None] = {}
        if (
            remote_nodes is not None
            and not requested_node
            and operation.nodes in (HERE, "one")
            and self._is_secondary_worker()
        ):
            found = next((each for each in remote_nodes.others() if each.node == self._first), None)
            return local_node, {self._first: found or NodeInfo(self._first, 0, ())}
        if remote_nodes is not None and (requested_node or operation.nodes in (ALL, PRIMARIES, PROCESS)):
            known |= {each: NodeInfo(each, 0, ()) for each in self._members()}
            # Skip dead workers: either they are being restarted, or their whole node is reported missing.
            known |= {each.node: each for each in remote_nodes.others() if each.bit or not worker_of(each.node)}
        known[local_node] = None
        if operation.nodes == PRIMARIES and self._cluster:
            known = {node: each for node, each in known.items() if not worker_of(node)}
        if requested_node == ALL and not issubclass(operation.reply, FromNodes):
            raise errors.BadBody(f"node: {operation.name} applies to one node at a time")
        if requested_node not in ("", ALL):
            known = {
                node: each
                for node, each in known.items()
                if str(node_of(node)) == requested_node and (fans_out or not worker_of(node))
            }
            if not known:
                raise errors.NotFound(f"there is no node {requested_node}; cluster.show lists them")
        return local_node, known


class FanoutRequest:
    """One caller's operation in progress on a set of nodes. ``local_node`` is this node's number."""

    def __init__(
        self,
        hub: Hub,
        timeout_s: float,
        operation: Operation[Any, Any],
        caller: Caller,
        handler: Handler,
        local_node: int,
    ) -> None:
        self._hub = hub
        self._timeout_s = timeout_s
        self._operation = operation
        self._caller = caller
        self._handler = handler
        self._local_node = local_node
        self._nodes: Mapping[int, NodeInfo | None] = {}

    async def send_all(self, nodes: Mapping[int, NodeInfo | None], request: Request) -> Answers:
        """Send ``request`` to all ``nodes`` concurrently and collect their replies.

        An error from the local handler is raised, except for ``NotFound``.
        """
        self._nodes = nodes
        return await self.send_each(dict.fromkeys(nodes, (request, ())))

    async def send_each(self, requests: Mapping[int, tuple[Request, tuple[str, ...]]]) -> Answers:
        """Send a separate request to each node.

        ``requests`` maps each node's number to a request and a tuple of row names. If the tuple is not empty, the node
        returns only the rows with those names.
        """
        waiting = {
            node: self._send(other, *requests[node]) for node in requests if (other := self._nodes[node]) is not None
        }
        answers: Answers = {}
        try:
            if self._local_node in requests:
                answers[self._local_node] = await self._run_locally(*requests[self._local_node])
            for node, deferred in waiting.items():
                answers[node] = await self._decode_reply(node, deferred)
        finally:
            for deferred in waiting.values():
                # If the local handler failed, the remaining replies and errors are no longer needed.
                deferred.addErrback(lambda failure: None).cancel()
        return answers

    async def _run_locally(self, request: Request, only: tuple[str, ...]) -> Reply | errors.RelayError:
        caller = attrs.evolve(self._caller, only_rows=only) if only else self._caller
        try:
            found = self._handler(request, caller)
            reply: Reply = found if isinstance(found, self._operation.reply) else await found
        except errors.NotFound as error:
            return error
        return set_origin(reply, str(node_of(self._local_node))) if self._local_node else reply

    def _send(self, other: NodeInfo, request: Request, only: tuple[str, ...]) -> Deferred[Any]:
        operation, caller = self._operation, self._caller
        if not other.bit:
            return fail(errors.Unavailable("this node has no link to it"))
        if ERRANDS not in other.knows:
            return call_legacy_node(self._hub, other.bit, operation, request, caller.realm)
        message = encode_request(operation, request, caller, only)
        return send_request(self._hub, other.bit, message, self._timeout_s, not operation.reads)

    async def _decode_reply(self, node: int, deferred: Deferred[Any]) -> Reply | errors.RelayError:
        try:
            found = await deferred
            reply: Reply = found
            if not isinstance(found, Reply):
                reply = msgspec.msgpack.decode(found, type=self._operation.reply)
        except errors.RelayError as error:
            return error
        except msgspec.MsgspecError as error:
            return errors.Unsupported(f"it runs a different version, and its reply cannot be decoded: {error}")
        return set_origin(reply, str(node_of(node)))


def _replies(answers: Answers, local_node: int) -> list[Reply]:
    """Return the successful replies, starting with the one from this node. Raise ``RelayError`` if there are none."""
    found = [answers[node] for node in sorted(answers, key=lambda node: (node != local_node, node))]
    replies = [each for each in found if isinstance(each, Reply)]
    if replies:
        return replies
    missing = list(map(str, _missing(answers)))
    (error, *_) = (each for each in found if isinstance(each, errors.RelayError))
    if len(answers) == 1 or not missing:
        raise error
    raise errors.NotFound(f"{error}; no answer from node {', '.join(missing)}")


def _missing(answers: Answers) -> dict[int, str]:
    """Return the nodes that are missing from the result, each with the reason.

    A node is missing if it, or one of its workers, did not respond.
    """
    result: dict[int, str] = {}
    for process, each in sorted(answers.items()):
        if not isinstance(each, Reply | errors.NotFound):
            worker = worker_of(process)
            result.setdefault(node_of(process), f"its worker {worker}: {each}" if worker else str(each))
    return result
