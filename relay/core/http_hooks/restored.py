"""Asks the subscribe hooks about the subscriptions that were restored without an approval.

They are asked when the client returns, rather than at start-up. Only then are its cookies known, and a node with many
stored sessions does not flood the application. Until then the subscription only fills the session's buffer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from relay import errors
from relay.core.channel_access import pending_approvals
from relay.core.http_hooks.hook import HookClient, request_approval

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer


async def settle_pending_approvals(
    hooks: Sequence[HookClient], channels: Channels, session: Session, identity: Identity, peer: IPeer
) -> None:
    """Confirm or end each pending subscription of the session that ``peer`` wants to continue with ``identity``.

    Raises:
        Unavailable: If a hook fails. The answers so far are kept for the client's next attempt.
    """

    def still_pending() -> list[str]:
        # During a request, the session can end or start to migrate, and another connection can settle a subscription.
        if session.ended or session.migration is not None:
            raise errors.Unavailable("the session ended or moved while its subscriptions were checked; reconnect")
        return pending_approvals(session, identity)

    while pending := still_pending():
        name = pending[0]
        try:
            approval = await request_approval(hooks, session, name, identity, peer)
            if name in still_pending():
                channels.confirm(session, name, approval)
        except errors.RelayError as error:
            if error.temporary:
                raise errors.Unavailable(f"the subscription to {name} could not be checked: {error}") from None
            if name in still_pending():
                channels.revoke(session, name, errors.Denied(str(error)))
