"""Limits that keep one realm from using up a node. Each process applies them to its own sessions.

A burst can use ``limits.rate_burst_s`` seconds' worth of a realm's deliveries at once.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from relay import errors
from relay.util.token_bucket import TokenBucket

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.realm import Realm
    from relay.core.sessions.session import Session


def count_clients(sessions: Collection[Session], limit: int = 0) -> int:
    """Return how many of ``sessions`` count towards a limit. One that holds only wills must not lock its client out.

    Below ``limit``, the result may be too high, which saves looking at each session.
    """
    if len(sessions) < limit:
        return len(sessions)
    return sum(not session.holds_only_wills for session in sessions)


def describe_stored_sessions(sessions: Collection[Session], remote_count: int) -> str:
    """Return what the refusal of a login adds about the user's sessions that outlive their clients, or ""."""
    stored_count = sum(
        session.peer is None and session.persistent is not None and not session.holds_only_wills for session in sessions
    )
    remedy = "reuse their client IDs, or have an operator end them"
    if stored_count:
        return f"; stored sessions without a client take {stored_count} of the places, so {remedy}"
    if remote_count:
        return f"; other nodes or workers have {remote_count} of them, and if those are stored sessions, {remedy}"
    return ""


def check_session_count(hub: Hub, realm: Realm) -> None:
    """Raise ``LimitExceeded`` if the realm may not start another session."""
    limit = hub.config.limits.realm_sessions_max
    if limit and count_clients(realm.sessions, limit) >= limit:
        raise errors.LimitExceeded(
            f"realm {realm.name} has reached its limit of {limit} sessions on this node (limits.realm_sessions_max)"
        )


def charge_deliveries(hub: Hub, session: Session, count: int) -> None:
    """Charge a client's message to ``count`` receivers, or raise ``LimitExceeded`` if the realm is over its rate.

    The message that exceeds the rate is still accepted, so that no channel is too large to publish to.
    """
    limits = hub.config.limits
    rate = limits.realm_deliveries_per_s_max
    if not rate or session.is_in_process:
        return

    realm = session.realm
    now_s = hub.clock.seconds()
    depth = rate * limits.rate_burst_s
    bucket = realm.delivery_bucket
    if bucket is None or bucket.rate != rate or bucket.depth != depth:
        bucket = realm.delivery_bucket = TokenBucket(rate, depth, now_s)

    wait_s = bucket.take(0, now_s)
    if wait_s > 0:
        raise errors.LimitExceeded(
            f"realm {realm.name} causes more than {rate} deliveries per second (limits.realm_deliveries_per_s_max); "
            f"try again in {wait_s:.2f} s",
            temporary=True,
        )
    bucket.take(count, now_s)
