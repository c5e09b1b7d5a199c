"""The admin operations that list peer-to-peer conversations and TURN allocations."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from twisted.internet.interfaces import IReactorTime

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import name_filter, select_page
from relay.admin.schema import _network as schema
from relay.config.addresses import format_host_port
from relay.nat.ice.stun import normalize_address
from relay.nat.signaling import CallLeg, SignalingService

if TYPE_CHECKING:
    from relay.nat.ice.turn.allocation import Allocation
    from relay.nat.ice.turn.server import TurnServer


class DirectOperations:
    """Handles ``direct.list`` and ``turn.list`` for one process. ``get_turn`` returns None while TURN is off."""

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        clock: IReactorTime,
        signaling: SignalingService,
        get_turn: Callable[[], TurnServer | None],
    ) -> None:
        self._clock = clock
        self._signaling = signaling
        self._get_turn = get_turn
        dispatcher.register(schema.LIST_CONVERSATIONS, self._list_conversations)
        dispatcher.register(schema.LIST_ALLOCATIONS, self._list_allocations)

    async def _list_conversations(self, request: schema.ListConversations, caller: Caller) -> schema.ConversationsShown:
        matches = name_filter("", request.search)
        rows: dict[str, schema.ConversationShown] = {}

        def is_listed(call: str) -> bool:
            legs = self._signaling.established_legs(call)
            if caller.realm:
                legs = [leg for leg in legs if leg.session.realm.name == caller.realm]
            # The other client's node must come to the same result, or the row would lack a side.
            if not any(matches(leg.session.user) or matches(leg.peer_user) for leg in legs):
                return False
            rows[call] = _describe_conversation(legs)  # Now, because the call may end before the scan does.
            return True

        calls, next_cursor = await select_page(
            self._clock, self._signaling.call_ids(), is_listed, request.after, request.limit
        )
        return schema.ConversationsShown(conversations=tuple(rows[call] for call in calls), next=next_cursor)

    async def _list_allocations(self, request: schema.ListAllocations, caller: Caller) -> schema.AllocationsShown:
        turn = self._get_turn()
        if turn is None:
            return schema.AllocationsShown(allocations=())

        matches = name_filter("", request.search)
        allocations: dict[str, Allocation] = {}

        def names_of(batch: Sequence[Allocation]) -> list[str]:
            named = {_name_of(allocation): allocation for allocation in batch}
            allocations.update(named)
            return list(named)

        def is_listed(name: str) -> bool:
            claims = allocations[name].claims
            return caller.realm in ("", claims.realm) and matches(claims.owner)

        names, next_cursor = await select_page(
            self._clock,
            turn.traffic.allocations_by_address.values(),
            is_listed,
            request.after,
            request.limit,
            names_of=names_of,
        )
        rows = tuple(_describe_allocation(allocations[name], self._clock.seconds()) for name in names)
        return schema.AllocationsShown(allocations=rows, next=next_cursor)


def _describe_conversation(legs: Sequence[CallLeg]) -> schema.ConversationShown:
    sides = tuple(
        schema.ConversationSide(user=leg.session.user, session=leg.session.id, path=leg.path, reason=leg.path_reason)
        for leg in legs
    )
    return schema.ConversationShown(
        call=legs[0].call_id,
        relayed_bytes=sum(leg.relayed_bytes for leg in legs),
        realm=legs[0].session.realm.name,
        sides=sides,
    )


def _name_of(allocation: Allocation) -> str:
    """Return a name that is unique across nodes. The relayed address is not, if nodes share a public address."""
    client = normalize_address(allocation.client)
    return f"{format_host_port(*allocation.relayed_address)} {format_host_port(*client)}"


def _describe_allocation(allocation: Allocation, now: float) -> schema.AllocationShown:
    return schema.AllocationShown(
        allocation=_name_of(allocation),
        user=allocation.claims.owner,
        peers=len(allocation.permissions),
        bytes_in=allocation.bytes_to_client,
        bytes_out=allocation.bytes_to_peers,
        expires_in_s=max(0, round(allocation.expires_at - now)),
        realm=allocation.claims.realm,
    )
