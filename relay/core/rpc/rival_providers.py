"""Leaves one ``single`` provider per procedure after a partition, during which each side may have accepted its own.

A provider whose client is disconnected gives way at once, because the other is probably that client's new session.
Of two connected providers, the one on the node with the higher number stays. The loser receives an ``unregister``.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.sessions.rights import notify
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.rpc.procedures import ProcedureRouter

STEP_S: Final = 1.0
"""The time between the two steps, in which the other nodes announce the providers that they have removed."""


class RivalProviders:
    """Removes this node's ``single`` providers that conflict with one on another node."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def resolve(self) -> None:
        """Start resolving conflicts, now that a returning node's providers are known."""
        if self._remove(settled=False):
            self._hub.wheel.after(STEP_S, self._settle)

    def _settle(self) -> None:
        if self._remove(settled=True):
            self._hub.wheel.after(STEP_S, self._settle)

    def _remove(self, *, settled: bool) -> bool:
        """Remove the providers that lose. Return whether any conflict remains that this node may have to resolve."""
        remote_nodes, remains = self._hub.remote_nodes, False
        assert remote_nodes is not None
        for realm in list(self._hub.realms.values()):
            for key, procedure in list(realm.procedures.items()):
                if procedure.policy != "single" or not remote_nodes.policy(realm.name, key):
                    continue
                session = procedure.providers[0].session
                loses = session.peer is None or (settled and remote_nodes.prevails(realm.name, key))
                if loses and session.moving is None:  # a migrating provider is registered on two nodes
                    self._procedures.withdraw(session, key)
                    error = errors.Conflict(f"{procedure.name} was also registered on another node during a partition")
                    notify(session, kinds.UNREGISTER, procedure.name, error, procedure.prefix)
                else:
                    remains |= loses or not settled
        return remains
