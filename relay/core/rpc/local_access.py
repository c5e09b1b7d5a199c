"""Applies the settings that open ``$raft`` and related procedures to local clients, such as ``cluster.api``."""

from __future__ import annotations

from typing import TYPE_CHECKING

from relay.config._local_access import LocalAccess
from relay.core.auth.chain import credential_settings, external_credential_setting
from relay.core.auth.wamp_logins import ANONYMOUS
from relay.core.rpc.system_access import SystemProcedureGuard

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.interfaces import IPeer


def create_guard(hub: Hub, segment: str, access: LocalAccess, closed: str = "") -> SystemProcedureGuard:
    """Return the access check for the procedures whose first segment is ``segment``."""
    if access == "auto":
        return _AutomaticGuard(hub, segment, closed)
    return SystemProcedureGuard(segment, local=False, closed=closed)


class AnonymousLocalGuard(SystemProcedureGuard):
    """Extends local access only to anonymous clients. A user who has logged in needs an explicit permission."""

    def _is_local(self, identity: Identity, peer: IPeer | None) -> bool:
        return identity.source_kind == ANONYMOUS and super()._is_local(identity, peer)


class _AutomaticGuard(AnonymousLocalGuard):
    """Allows local clients only while the node has no credentials, since a plain proxy makes every user local."""

    def __init__(self, hub: Hub, segment: str, closed: str) -> None:
        super().__init__(segment, local=True, closed=closed)
        self._hub = hub

    def _is_local(self, identity: Identity, peer: IPeer | None) -> bool:
        config = self._hub.config  # A reload may have added credentials.
        if credential_settings(config.auth) or external_credential_setting(config):
            return False
        # The base class refuses the users of plugins and API keys, which do not appear in the ``auth`` section.
        return super()._is_local(identity, peer)
