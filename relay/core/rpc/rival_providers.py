"""Removes duplicate providers of a procedure after a network partition.

A procedure with the ``single`` policy may have only one provider in the cluster. During a partition, however, each side
may accept its own. When the nodes reconnect, the conflict is resolved in two steps:

- A provider whose client is disconnected is removed at once. That client has probably started a new session on the
  other side of the partition, and registered the competing provider itself.
- If both providers are connected, the provider on the node with the higher number is kept, unless its client has
  abandoned it for the other (see ``abandoned_providers``).

A provider that migrates is registered on both nodes until the old node's withdrawal has arrived. That is no conflict.

When a provider is removed, its client receives an ``unregister`` frame.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from relay import errors
from relay.core.sessions.rights import notify_revoked
from relay.wire import kinds

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.rpc.procedures import ProcedureRouter
    from relay.core.sessions.session import Session

STEP_S: Final = 1.0
"""The delay before the second step. It gives the other nodes time to announce which providers they have removed."""


def has_prevailing_rival(session: Session, key: str) -> bool:
    """Return whether a session is a ``single`` provider of a procedure that a higher node provides too."""
    registration = session.registrations.get(key)
    remote_nodes = session.hub.remote_nodes
    if registration is None or remote_nodes is None or registration.procedure.policy != "single":
        return False
    return remote_nodes.has_provider_on_higher_node(session.realm.name, key)


class RivalProviders:
    """Removes this node's ``single`` providers if another node has a provider for the same procedure."""

    def __init__(self, hub: Hub, procedures: ProcedureRouter) -> None:
        self._hub = hub
        self._procedures = procedures

    def resolve(self) -> None:
        """Start resolving conflicts. Call this when a node has reconnected and announced its providers."""
        if self._remove_losers(is_second_step=False):
            self._hub.wheel.call_later(STEP_S, self._run_second_step)

    def _run_second_step(self) -> None:
        if self._remove_losers(is_second_step=True):
            self._hub.wheel.call_later(STEP_S, self._run_second_step)

    def _remove_losers(self, *, is_second_step: bool) -> bool:
        """Remove the local providers that lose a conflict. ``is_second_step`` is False in the first step.

        Return whether any conflict remains that this node may have to resolve later.
        """
        remote_nodes = self._hub.remote_nodes
        migrations = self._hub.migrations
        assert remote_nodes is not None
        assert migrations is not None

        has_open_conflict = False
        for realm in list(self._hub.realms.values()):
            for key, procedure in list(realm.procedures.items()):
                if procedure.policy != "single" or not remote_nodes.provider_policy(realm.name, key):
                    continue
                session = procedure.providers[0].session
                loses = session.peer is None or (is_second_step and has_prevailing_rival(session, key))
                if not loses or migrations.in_transit(session):
                    has_open_conflict |= loses or not is_second_step
                elif session.peer is None:
                    self._remove(session, key)
                else:
                    asked = self._procedures.abandoned.displace_elsewhere(session, key)
                    asked.addCallback(self._concede, session, key)
        return has_open_conflict

    def _concede(self, answers: object, session: Session, key: str) -> None:
        """Remove a connected provider, unless its rival has turned out to be the client's own earlier session."""
        assert self._hub.migrations is not None
        if not has_prevailing_rival(session, key):
            return
        if self._hub.migrations.in_transit(session):
            self._hub.wheel.call_later(STEP_S, self._run_second_step)
        else:
            self._remove(session, key)

    def _remove(self, session: Session, key: str) -> None:
        procedure = session.registrations[key].procedure
        self._procedures.remove_provider(session, key)
        error = errors.Conflict(f"{procedure.name} was also registered on another node during a partition")
        notify_revoked(session, kinds.UNREGISTER, procedure.name, error, procedure.prefix)
