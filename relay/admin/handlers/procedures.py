"""Admin operations that list procedures, their providers and their pending calls."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import keys_to_scan, name_filter, page
from relay.admin.schema import procedures as table
from relay.admin.schema.procedures import (
    AskProcedure,
    CallShown,
    ListProcedures,
    ProcedurePage,
    ProcedureSeen,
    ProcedureShown,
    ProviderShown,
)
from relay.core.authorization import is_allowed
from relay.core.rpc.pending_calls import RoutedCall

if TYPE_CHECKING:
    from collections.abc import Iterator

    from relay.core.hub import Hub
    from relay.core.realm import Procedure, Registration

SHOWN_MAX: Final = 100
"""The maximum number of providers listed for one procedure. The same limit applies to its pending calls."""


class ProcedureOperations:
    """Handles the ``procedure.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, hub: Hub) -> None:
        self._hub = hub
        dispatcher.register(table.LIST_PROCEDURES, self._list)
        dispatcher.register(table.SHOW_PROCEDURE, self._show)

    def _realm_procedures(self, caller: Caller) -> dict[str, Procedure]:
        realm = self._hub.realms.get(caller.realm or "default")
        return {} if realm is None else realm.procedures

    async def _list(self, request: ListProcedures, caller: Caller) -> ProcedurePage:
        known = self._realm_procedures(caller)
        fits = name_filter(request.pattern, request.search)

        def rank(name: str) -> int:
            procedure = known.get(name)
            if procedure is None:
                return 0
            return len(procedure.providers) if request.order == "providers" else _pending(procedure)

        found, after = await page(
            self._hub.clock,
            keys_to_scan(known, request.pattern, caller.only_rows),
            lambda name: fits(name) and is_allowed(caller.name_permissions, "call", "procedure", name),
            request.after,
            request.limit,
            None if request.order == "name" else rank,
        )
        rows = [
            ProcedureShown(
                procedure=each.name,
                policy=each.policy,
                pending=_pending(each),
                provided=len(each.providers),
                providers=tuple(provider.session.id for provider in each.providers[:SHOWN_MAX]),
            )
            for each in (known.get(name) for name in found)
            if each is not None
        ]
        return ProcedurePage(procedures=tuple(rows), next=after)

    def _show(self, request: AskProcedure, caller: Caller) -> ProcedureSeen:
        procedure = self._realm_procedures(caller).get(request.procedure)
        if procedure is None or not is_allowed(caller.name_permissions, "call", "procedure", request.procedure):
            return ProcedureSeen(policy="", providers=(), calls=())
        providers = procedure.providers[:SHOWN_MAX]
        return ProcedureSeen(
            policy=procedure.policy,
            providers=tuple(map(_provider, providers)),
            calls=tuple(islice((call for each in providers for call in _calls(procedure, each)), SHOWN_MAX)),
        )


def _pending(procedure: Procedure) -> int:
    return sum(each.pending for each in procedure.providers)


def _provider(registration: Registration) -> ProviderShown:
    session = registration.session
    return ProviderShown(
        session=session.id,
        user=session.user,
        device=session.device,
        connected=session.peer is not None,
        since_at_ms=registration.since_ms,
        pending=registration.pending,
        weight=registration.weight,
    )


def _calls(procedure: Procedure, registration: Registration) -> Iterator[CallShown]:
    provider = registration.session
    for pending in provider.pending.values():
        if isinstance(pending, RoutedCall) and pending.registration is registration:
            caller = pending.caller
            yield CallShown(
                procedure=procedure.name,
                caller="" if caller is None else caller.id,
                user="" if caller is None else caller.user,
                provider=provider.id,
            )
