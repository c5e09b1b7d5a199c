"""Admin operations that list procedures, their providers and their pending calls."""

from __future__ import annotations

from collections import Counter
from itertools import islice
from typing import TYPE_CHECKING, Final

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.pagination import keys_to_scan, name_filter, select_page
from relay.admin.schema import procedures as schema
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
    from collections.abc import Iterator, Mapping

    from relay.core.hub import Hub
    from relay.core.realm import Procedure, Registration

SHOWN_MAX: Final = 100
"""The maximum number of providers listed for one procedure. The same limit applies to its pending calls."""

UNNAMED_PLUGIN: Final = "*"
"""Stands for a plugin's name. A tenant may call the procedures, but learns nothing about the code behind them."""


class ProcedureOperations:
    """Handles the ``procedure.*`` operations.

    Args:
        plugin_by_procedure: The procedures of plugins, which exist in every realm, and the names of those plugins.
    """

    def __init__(
        self, dispatcher: AdminDispatcher, hub: Hub, plugin_by_procedure: Mapping[str, str] | None = None
    ) -> None:
        self._hub = hub
        self._plugin_by_procedure = plugin_by_procedure or {}
        dispatcher.register(schema.LIST_PROCEDURES, self._list)
        dispatcher.register(schema.SHOW_PROCEDURE, self._show)

    def _realm_procedures(self, caller: Caller) -> dict[str, Procedure]:
        realm = self._hub.realms.get(caller.realm)
        return {} if realm is None else realm.procedures

    async def _list(self, request: ListProcedures, caller: Caller) -> ProcedurePage:
        procedures = self._realm_procedures(caller)
        plugins = self._plugin_by_procedure if request.plugins else {}
        if not caller.is_node_wide:
            plugins = dict.fromkeys(plugins, UNNAMED_PLUGIN)
        known_names = procedures.keys() | plugins.keys() if plugins else procedures
        matches = name_filter(request.pattern, request.search)
        waiting = self._hub.waiting_handler_calls
        pending = Counter(call.name for call in waiting if call.caller and call.caller.realm.name == caller.realm)

        def rank(name: str) -> int:
            procedure = procedures.get(name)
            if procedure is None:
                return pending[name] if request.order == "pending" else 0
            return len(procedure.providers) if request.order == "providers" else _count_pending(procedure)

        names, next_cursor = await select_page(
            self._hub.clock,
            keys_to_scan(known_names, request.pattern, caller.only_rows),
            lambda name: matches(name) and is_allowed(caller.name_permissions, "call", "procedure", name),
            request.after,
            request.limit,
            None if request.order == "name" else rank,
        )
        rows = []
        for name in names:
            if name in procedures:
                rows.append(_describe_procedure(procedures[name], plugins.get(name, "")))
            elif name in plugins:
                rows.append(
                    ProcedureShown(
                        procedure=name, policy="", providers=(), pending=pending[name], provided=0, plugin=plugins[name]
                    )
                )
        return ProcedurePage(procedures=tuple(rows), next=next_cursor)

    def _show(self, request: AskProcedure, caller: Caller) -> ProcedureSeen:
        procedure = self._realm_procedures(caller).get(request.procedure)
        if procedure is None or not is_allowed(caller.name_permissions, "call", "procedure", request.procedure):
            return ProcedureSeen(policy="", providers=(), calls=())

        providers = procedure.providers[:SHOWN_MAX]
        calls = (call for provider in providers for call in _describe_calls(procedure, provider))
        return ProcedureSeen(
            policy=procedure.policy,
            providers=tuple(map(_describe_provider, providers)),
            calls=tuple(islice(calls, SHOWN_MAX)),
        )


def _describe_procedure(procedure: Procedure, plugin: str) -> ProcedureShown:
    return ProcedureShown(
        procedure=procedure.name,
        policy=procedure.policy,
        pending=_count_pending(procedure),
        provided=len(procedure.providers),
        providers=tuple(provider.session.id for provider in procedure.providers[:SHOWN_MAX]),
        plugin=plugin,
    )


def _count_pending(procedure: Procedure) -> int:
    return sum(provider.pending for provider in procedure.providers)


def _describe_provider(registration: Registration) -> ProviderShown:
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


def _describe_calls(procedure: Procedure, registration: Registration) -> Iterator[CallShown]:
    provider = registration.session
    for pending in provider.incoming_calls.values():
        if isinstance(pending, RoutedCall) and pending.registration is registration:
            caller = pending.caller
            yield CallShown(
                procedure=procedure.name,
                caller="" if caller is None else caller.id,
                user="" if caller is None else caller.user,
                provider=provider.id,
            )
