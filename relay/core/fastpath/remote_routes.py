"""Routing decisions about other nodes, made in Python on behalf of the C fast path.

``links.c`` and ``remote_calls.c`` call these functions once for each batch of messages.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Final

from relay.core.internode.outbound import NOT_CONNECTED, make_reply_callback
from relay.errors import NoReceiver
from relay.wire import kinds
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.fastpath.route_cache import CachedRoute
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session
    from relay.interfaces.links import CallRoute, LinkRoute
    from relay.wire.internode import DeliveryTally
    from relay.wire.message import Fields

# The results of ``locate`` other than a route. They match the enum in ``lane.h``.
ONLY_HERE: Final = 0
"""No other node provides the procedure."""
CHOSEN_HERE: Final = 1
"""The procedure's policy has chosen this node for one call."""
UNDECIDED: Final = 2
"""Nothing was chosen, and the call must take the slow path."""

_NO_FIELDS: Final = Message(kinds.PULL)


def locate(
    procedures: ProcedureRouter, session: Session, name: str, deadline_s: float, fields: Fields | None, is_ready: bool
) -> CallRoute | int:
    """Choose the node for a call, as ``RemoteCallRouter.try_remote_call`` does.

    Args:
        is_ready: Whether the C code is able to deliver the call to a local provider that registered exactly ``name``.
            It says nothing about providers that registered a pattern.
    """
    remote_nodes = session.hub.remote_nodes
    realm = session.realm
    assert remote_nodes is not None
    node_mask = remote_nodes.find_providers(realm.name, name)
    if not node_mask:
        return ONLY_HERE

    local_offer = procedures.summarize_providers(realm, name, _NO_FIELDS)
    is_only = local_offer is None and node_mask.bit_count() == 1
    if not is_only:
        if local_offer is not None and not (is_ready and local_offer[0] == name):
            return UNDECIDED
        node_mask = remote_nodes.choose_provider(realm.name, name, local_offer, _NO_FIELDS, 0)
        if not node_mask:
            return CHOSEN_HERE

    plan = procedures.remote.plan(name, deadline_s)
    return remote_nodes.call_route(node_mask, realm.name, plan.target, session, plan, fields, is_only)


def link_route(session: Session, route: CachedRoute, user: str) -> LinkRoute | None:
    """Return the route for forwarding a message to other nodes, or None if no other node needs the message.

    A push goes to the nodes on which ``user`` has sessions. A publication goes to the nodes that have subscribers.
    """
    remote_nodes = session.hub.remote_nodes
    assert remote_nodes is not None
    if route.action == "push":
        on_absent = None if user in session.realm.users else partial(_reject_push, session, route.name)
        return remote_nodes.push_route(session.realm.name, user, on_absent)
    return remote_nodes.event_route(session.realm.name, route.name)


def _reject_push(session: Session, name: str) -> None:
    session.hub.send_error(session, Message(kinds.PUSH, name), NoReceiver(NOT_CONNECTED))


def await_counts(
    session: Session,
    route: CachedRoute,
    remote: LinkRoute,
    addressed: int,
    requests: list[tuple[int, int]],
    no_count: bool = False,
) -> list[int]:
    """Acknowledge pushes or publications once the other nodes have reported how many sessions they reached.

    Args:
        addressed: For a push, the number of local sessions that the user has.
        requests: One pair for each message: the client's sequence number, and the number of local sessions reached.
        no_count: Whether the messages have that flag, and so wait only until they have been handed on.

    Returns:
        One request number per message. The C code includes it in the record that it sends to the other nodes.
    """
    remote_nodes = session.hub.remote_nodes
    assert remote_nodes is not None
    is_push = route.action == "push"
    kind = kinds.PUSH if is_push else kinds.PUBLISH
    locally_addressed = addressed if is_push else None

    def run_counted(part: slice, tally: DeliveryTally) -> None:
        replies = []
        for seq, reached in requests[part]:
            if tally.error is None and (tally.reached or tally.unsure):
                fields = {kinds.REACHED: reached + tally.reached}
                if is_push:
                    fields[kinds.ADDRESSED] = addressed + tally.addressed
                if tally.unsure:
                    fields[kinds.UNSURE] = tally.unsure
                replies.append(Message(kinds.REPLY, seq=seq, fields=fields))
            else:
                request = Message(kind, route.name, flags=kinds.NO_COUNT if no_count else 0, seq=seq)
                make_reply_callback(session, request, locally_addressed, reached)(tally)
        if len(replies) == 1:
            session.send(replies[0])
        elif replies:
            session.send_batch(replies)

    expect = remote_nodes.expect_hand_over if no_count else remote_nodes.expect_counts
    return expect(remote.nodes, len(requests), run_counted)
