"""Sends an admin request to all relevant nodes, so that any node can answer for the whole cluster.

    AdminDispatcher ─▶ FanoutCoordinator ─┬─▶ the local handler
                                          └─▶ ``remote_requests`` ══▶ the handler on each other node

``Operation.nodes`` determines which nodes receive the request. Each node must respond within a time limit. ``merge``
combines the replies field by field, and ``merge_pages`` combines paginated lists. The result lists the nodes that did
not respond.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from msgspec import structs
from twisted.internet.defer import Deferred, fail
from twisted.internet.task import deferLater

from relay import errors
from relay.admin.fanout.merge import merge_replies, set_origin
from relay.admin.fanout.merge_pages import merge_node_pages
from relay.admin.fanout.remote_requests import encode_request, send_request
from relay.admin.schema.base import NO_LINK, FromNodes, Missing, Operation, Reply, Request
from relay.admin.schema.sessions import RevokeToken, Sessions
from relay.admin.schema.status import ClusterStatus
from relay.util.node_ids import NodeId
from relay.util.redaction import is_jwt
from relay.wire.internode import NodeInfo, node_of, worker_of

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.config.api import Api
    from relay.core.hub import Hub

Handler = Callable[[Any, "Caller"], Any]
Targets = dict[NodeId, NodeInfo | None]
"""The nodes that a request is for. This node's entry is None."""
Answers = dict[NodeId, Reply | errors.RelayError]
"""Each node's reply or error, by node number.

``NotFound`` means that the node has no matching data. Any other error means that the node failed.
"""

ALL: Final = "all"
HERE: Final = "here"
ONE: Final = "one"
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
        cluster_status: Runs ``cluster.status``, which has the nodes' names. Without it, requests must use numbers.
    """

    def __init__(
        self,
        hub: Hub,
        config: Api,
        members: Callable[[], Iterable[NodeId]],
        first: NodeId = 0,
        leader: Callable[[], NodeId] = lambda: 0,
        cluster: bool = False,
        cluster_status: Callable[[], Awaitable[Reply]] | None = None,
    ) -> None:
        self._cluster_status = cluster_status
        self._is_clustered = cluster
        self._primary_worker = first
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
            return not self._primary_worker and not _requested_node(request)
        if operation.nodes == LEADER:
            remote_nodes = self._hub.remote_nodes
            return remote_nodes is None or self._leader() in (0, remote_nodes.node_id)
        return operation.nodes == HERE and (operation.permission == "publish" or not self._is_secondary_worker())

    def _is_secondary_worker(self) -> bool:
        """Return True if this process is a worker other than the node's primary worker."""
        remote_nodes = self._hub.remote_nodes
        return self._primary_worker > 0 and remote_nodes is not None and remote_nodes.node_id != self._primary_worker

    async def execute[RequestT: Request, ReplyT: Reply](
        self, operation: Operation[RequestT, ReplyT], request: RequestT, caller: Caller, handler: Handler
    ) -> ReplyT:
        """Run the operation on every target node and return the merged reply, or raise ``RelayError``.

        ``handler`` is the local handler.
        """
        # These requests take a token's ID. A token given by mistake must not travel through Redis or a broker.
        if isinstance(request, Sessions | RevokeToken) and is_jwt(request.token):
            raise errors.BadBody("give the token's id (its claim jti) or its user, not the whole token")

        request = await self.resolve_node_name(request)
        local_node, nodes = self.select_nodes(operation, request)
        timeout_s = self._config.nodes_timeout_s + request.expected_duration_s()
        pending = FanoutRequest(self._hub, timeout_s, operation, caller, handler, local_node)
        answers = await pending.send_all(nodes, request)

        replies = _successful_replies(answers, local_node)
        reply: Any  # The operation's reply type.
        if operation.pages is None or len(replies) == 1:
            reply = merge_replies(replies)
        else:
            reply = await merge_node_pages(
                operation.pages, request, answers, pending.send_each, lambda: deferLater(self._hub.clock, 0)
            )

        if isinstance(reply, FromNodes):
            # A handler can know of more missing nodes than those that did not answer this request.
            missing = {entry.node: entry for entry in reply.missing}
            missing |= {str(node): Missing(node=str(node), why=why) for node, why in _missing_nodes(answers).items()}
            answered = {str(node_of(process)) for process in answers} - missing.keys()
            reply = structs.replace(reply, answered=len(answered), missing=tuple(missing.values()))
        finalized: ReplyT = reply.finalized()
        return finalized

    async def resolve_node_name[RequestT: Request](self, request: RequestT) -> RequestT:
        """Return the request with a number in its ``node`` field, if that contains a node's name.

        Raises:
            NotFound: If no node that answers has the name.
            BadBody: If several nodes have it.
        """
        name = _requested_node(request)
        if name in ("", ALL) or name.isdecimal() or self._cluster_status is None:
            return request

        status = await self._cluster_status()
        assert isinstance(status, ClusterStatus)
        numbers = [view.node or "0" for view in status.views if view.health.name == name]  # 0: a standalone node
        if not numbers:
            raise errors.NotFound(f"there is no node {name} among those that answer; cluster.status lists them")
        if len(numbers) > 1:
            raise errors.BadBody(f"node: several nodes are named {name}; use one of the numbers {', '.join(numbers)}")
        return structs.replace(request, node=numbers[0])

    def select_nodes(self, operation: Operation[Any, Any], request: Request) -> tuple[NodeId, Targets]:
        """Select the nodes that a request is for.

        Returns:
            A pair. The first item is this node's number, or 0 if it is standalone. The second maps the number of each
            target node to its ``NodeInfo``, or to None for this node.

        Raises:
            NotFound: If the request names an unknown node.
            BadBody: If the request is for all nodes, but the operation can run on only one node at a time.
        """
        remote_nodes = self._hub.remote_nodes
        local_node = 0 if remote_nodes is None else remote_nodes.node_id
        if remote_nodes is not None and operation.nodes == LEADER:
            return local_node, self._select_only(self._leader())

        requested_node = _requested_node(request) or self._default_node(operation)
        if not requested_node and operation.nodes in (HERE, ONE) and self._is_secondary_worker():
            return local_node, self._select_only(self._primary_worker)

        targets: Targets = {}
        if requested_node or operation.nodes in (ALL, PRIMARIES, PROCESS):
            targets = self._list_other_nodes()
        targets[local_node] = None
        if operation.nodes == PRIMARIES and self._is_clustered:
            targets = _primary_workers(targets)
        return local_node, _narrow_to_requested(targets, operation, requested_node)

    def _default_node(self, operation: Operation[Any, Any]) -> str:
        """Return the value that an empty ``node`` field stands for, so that all of this node's workers take part."""
        if not self._primary_worker or operation.nodes not in (ONE, PROCESS) or not _runs_on_every_worker(operation):
            return ""
        if self._is_clustered:
            return str(self._primary_worker)
        return ALL if operation.nodes == ONE else ""

    def _select_only(self, node: NodeId) -> Targets:
        assert self._hub.remote_nodes is not None
        for peer in self._hub.remote_nodes.describe_peers():
            if peer.node == node:
                return {node: peer}
        return {node: _unreachable(node)}

    def _list_other_nodes(self) -> Targets:
        """Return the nodes that are connected, and those that should be."""
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return {}

        targets: Targets = {node: _unreachable(node) for node in self._members()}
        for peer in remote_nodes.describe_peers():
            # Skip dead workers: either they are being restarted, or their whole node is reported missing.
            if peer.bit or not worker_of(peer.node):
                targets[peer.node] = peer
        return targets


def _requested_node(request: Request) -> str:
    """Return the name or number of the node that should run a request, or "" if it names none.

    An integer in the field ``node`` is something else: the member that an operation on the cluster is about.
    """
    node = getattr(request, "node", "")
    return node if isinstance(node, str) else ""


def _unreachable(node: NodeId) -> NodeInfo:
    return NodeInfo(node, 0)


def _runs_on_every_worker(operation: Operation[Any, Any]) -> bool:
    return operation.nodes in (ALL, PROCESS) or issubclass(operation.reply, FromNodes)


def _primary_workers(targets: Targets) -> Targets:
    return {node: peer for node, peer in targets.items() if not worker_of(node)}


def _narrow_to_requested(targets: Targets, operation: Operation[Any, Any], requested_node: str) -> Targets:
    """Return the targets that a request's ``node`` field selects. Raises ``BadBody`` or ``NotFound``."""
    if requested_node == ALL and not issubclass(operation.reply, FromNodes):
        raise errors.BadBody(f"node: {operation.name} applies to one node at a time")
    if requested_node in ("", ALL):
        return targets

    targets = {node: peer for node, peer in targets.items() if str(node_of(node)) == requested_node}
    if not _runs_on_every_worker(operation):
        targets = _primary_workers(targets)
    if not targets:
        raise errors.NotFound(f"there is no node {requested_node}; cluster.show lists them")
    return targets


class FanoutRequest:
    """One caller's operation in progress on a set of nodes. ``local_node`` is this node's number."""

    def __init__(
        self,
        hub: Hub,
        timeout_s: float,
        operation: Operation[Any, Any],
        caller: Caller,
        handler: Handler,
        local_node: NodeId,
    ) -> None:
        self._hub = hub
        self._timeout_s = timeout_s
        self._operation = operation
        self._caller = caller
        self._handler = handler
        self._local_node = local_node
        self._nodes: Targets = {}

    async def send_all(self, nodes: Targets, request: Request) -> Answers:
        """Send ``request`` to all ``nodes`` concurrently and collect their replies.

        An error from the local handler is raised, except for ``NotFound``.
        """
        self._nodes = nodes
        return await self.send_each(dict.fromkeys(nodes, (request, ())))

    async def send_each(self, requests: Mapping[NodeId, tuple[Request, tuple[str, ...]]]) -> Answers:
        """Send a separate request to each node.

        ``requests`` maps each node's number to a request and a tuple of row names. If the tuple is not empty, the node
        returns only the rows with those names.
        """
        pending_replies = {}
        for node, (request, only_rows) in requests.items():
            peer = self._nodes[node]
            if peer is not None:
                pending_replies[node] = self._send(peer, request, only_rows)

        answers: Answers = {}
        try:
            if self._local_node in requests:
                answers[self._local_node] = await self._run_locally(*requests[self._local_node])
            for node, deferred in pending_replies.items():
                answers[node] = await self._decode_reply(node, deferred)
        finally:
            for deferred in pending_replies.values():
                # If the local handler failed, the remaining replies and errors are no longer needed.
                deferred.addErrback(lambda failure: None).cancel()
        return answers

    async def _run_locally(self, request: Request, only_rows: tuple[str, ...]) -> Reply | errors.RelayError:
        caller = attrs.evolve(self._caller, only_rows=only_rows) if only_rows else self._caller
        try:
            result = self._handler(request, caller)
            reply: Reply = result if isinstance(result, self._operation.reply) else await result
        except errors.NotFound as error:
            return error
        return set_origin(reply, str(node_of(self._local_node))) if self._local_node else reply

    def _send(self, peer: NodeInfo, request: Request, only_rows: tuple[str, ...]) -> Deferred[bytes]:
        operation = self._operation
        caller = self._caller
        if not peer.bit:
            return fail(errors.Unavailable(NO_LINK))

        message = encode_request(operation, request, caller, only_rows)
        return send_request(self._hub, peer.bit, message, self._timeout_s, run_to_completion=not operation.is_read_only)

    async def _decode_reply(self, node: NodeId, deferred: Deferred[bytes]) -> Reply | errors.RelayError:
        try:
            reply: Reply = msgspec.msgpack.decode(await deferred, type=self._operation.reply)
        except errors.RelayError as error:
            return error
        except msgspec.MsgspecError as error:
            return errors.Unsupported(f"it runs a different version, and its reply cannot be decoded: {error}")
        return set_origin(reply, str(node_of(node)))


def _successful_replies(answers: Answers, local_node: int) -> list[Reply]:
    """Return the successful replies, starting with the one from this node. Raise ``RelayError`` if there are none."""
    ordered = [answers[node] for node in sorted(answers, key=lambda node: (node != local_node, node))]
    replies = [answer for answer in ordered if isinstance(answer, Reply)]
    if replies:
        return replies

    missing = list(map(str, _missing_nodes(answers)))
    error = next(answer for answer in ordered if isinstance(answer, errors.RelayError))
    if len(answers) == 1 or not missing or all(isinstance(answer, errors.Conflict) for answer in ordered):
        raise error
    raise errors.NotFound(f"{error}; no answer from node {', '.join(missing)}")


def _missing_nodes(answers: Answers) -> dict[int, str]:
    """Return the nodes that are missing from the result, each with the reason.

    A node is missing if it, or one of its workers, did not respond.
    """
    reasons: dict[int, str] = {}
    for process, answer in sorted(answers.items()):
        if not isinstance(answer, Reply | errors.NotFound):
            worker = worker_of(process)
            reasons.setdefault(node_of(process), f"its worker {worker}: {answer}" if worker else str(answer))
    return reasons
