"""Access control for the procedures of key groups, such as ``$keys.orders.put``.

They follow the rules of ``relay.core.rpc.system_access`` in a namespace of their own. A permission for ``$raft.**``
therefore opens no group, and one for ``$keys.orders.**`` opens no other keys.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from relay.core.rpc.local_access import create_guard
from relay.errors import NoProvider
from relay.wire.key_groups import NAMESPACE

if TYPE_CHECKING:
    from relay.config._local_access import LocalAccess
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session


def unknown_group_error(group: str) -> NoProvider:
    """Return the error for a group that is not configured. ``NotFound`` would be mistaken for a missing key."""
    return NoProvider(f"this node has no key group {group!r}; add it to key_groups on every node", temporary=False)


class KeyGroupGuard:
    """The access check for ``$keys``.

    Args:
        open_group: Makes the procedures of a configured group available, or raises ``RelayError``.
    """

    def __init__(self, hub: Hub, access: LocalAccess, open_group: Callable[[str], object] = lambda group: None) -> None:
        self._check_permission = create_guard(hub, NAMESPACE, access)
        self._groups = {group.name for group in hub.config.key_groups}
        self._open_group = open_group

    def __call__(self, session: Session, name: str) -> None:
        """Raise ``RelayError`` unless ``session`` can call ``name`` now."""
        self._check_permission(session, name)  # This comes first, so that strangers cannot probe for the names.
        self.prepare_call(name)

    def prepare_call(self, name: str) -> None:
        """Open the group of the procedure ``name``, without checking any permission. Raises ``RelayError``."""
        group = name.partition(".")[2].partition(".")[0]
        if group not in self._groups:
            raise unknown_group_error(group)
        self._open_group(group)
