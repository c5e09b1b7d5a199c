"""The serialized form of subscriptions' grants, used when a session is stored or migrates to another node.

Stored by relay 0.4: only subscription tokens. An approval that expires is disguised as a token, and nothing is known
about other approvals or about the subscriptions that the server made.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import attrs
import msgspec

from relay.core.channel_access import Reason, SubscriptionGrant, guard_of, login_allows, needs_approval
from relay.core.sessions.stored.identity_record import IdentityRecord

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


class GrantRecord(msgspec.Struct, frozen=True, array_like=True):
    """A serializable ``SubscriptionGrant`` without a token."""

    reason: Reason
    user: str
    expires_at: float | None
    ends_with_user: bool = False


def dump_reasons(session: Session) -> dict[str, GrantRecord]:
    """Serialize the grants that have no token, by subscription."""
    return {
        name: GrantRecord(grant.reason, grant.user, grant.expires_at, grant.ends_with_user)
        for name, grant in (session.grants or {}).items()
        if grant.token is None
    }


def dump_tokens(session: Session) -> dict[str, IdentityRecord]:
    """Serialize the subscription tokens, by subscription."""
    grants = session.grants or {}
    return {name: IdentityRecord.of(grant.token) for name, grant in grants.items() if grant.token is not None}


def restore_grant(
    session: Session,
    name: str,
    token_grant: SubscriptionGrant | None,
    reasons: Mapping[str, GrantRecord] | None,
    *,
    is_configured: bool,
) -> SubscriptionGrant | None:
    """Return the grant of a restored subscription. The session must still have the identity that it was saved with.

    Args:
        token_grant: The grant for the subscription's entry in ``dump_tokens``, if it has one.
        reasons: The result of ``dump_reasons``. Stored by relay 0.4: None.
        is_configured: Whether this node subscribes the session to ``name`` by itself.
    """
    if reasons is not None and name in reasons:
        record = reasons[name]
        return SubscriptionGrant(record.reason, record.user, record.expires_at, ends_with_user=record.ends_with_user)

    pending = SubscriptionGrant(Reason.PENDING, session.user)
    if token_grant is not None:
        assert token_grant.token is not None
        if token_grant.token.channel or not guard_of(session, name):
            return token_grant
        # A token without a ``channel`` claim does not replace a hook.
        if reasons is None:
            pending = attrs.evolve(pending, expires_at=token_grant.expires_at)
    elif is_configured:
        return None
    elif reasons is None and not login_allows(session.identity, name):
        return SubscriptionGrant(Reason.SERVER, session.user)  # The client cannot have made it.

    return pending if needs_approval(session, session.identity, name) else None
