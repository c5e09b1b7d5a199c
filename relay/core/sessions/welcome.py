"""Builds the welcome frame, the handshake response sent when a session starts or resumes."""

from __future__ import annotations

import functools
from typing import TYPE_CHECKING, Final

import msgspec

from relay.core.sessions.bind_notices import awaits_bind
from relay.core.sessions.drain import OPERATE
from relay.wire import filters, kinds
from relay.wire.handshake import AWAIT_BIND_FEATURE, BIND_FEATURE, STOP_NOTICE_FEATURE, Hello, Limits, Welcome
from relay.wire.job_tracking import JOBS_FEATURE
from relay.wire.size_limits import BUDGET_LIMIT, WEBSOCKET_LIMIT

if TYPE_CHECKING:
    from relay.config import Config
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import IPeer

_VERSION_OF_MAJOR: Final = {"1": kinds.VERSION, "2": kinds.LATEST_VERSION}


def build_welcome(
    hub: Hub, node: str, session: Session, hello: Hello, secret: str, subscriptions: tuple[str, ...]
) -> Welcome:
    """Build the response to ``hello``.

    Args:
        node: This node's name.
        secret: The secret that the client needs to resume the session.
        subscriptions: The session's server-side subscriptions.
    """
    config = hub.config
    expires_at = session.identity.expires_at
    heartbeat_s = 0 if session.is_in_process else config.timing.heartbeat_for(hello.heartbeat_ms)
    return Welcome(
        session=session.id,
        node=node,
        realm=session.realm.name,
        version=agreed_version(hello) or kinds.VERSION,
        user=session.user,
        device=session.device,
        secret=secret,
        received=session.received,
        resume_window_ms=int(config.timing.resume_window_s * 1000) if session.unacked is not None else 0,
        resume_ack_bytes=config.timing.resume_ack_bytes if session.unacked is not None else 0,
        heartbeat_ms=int(heartbeat_s * 1000),
        expires_in_ms=None if expires_at is None else max(0, int((expires_at - hub.unix_time()) * 1000)),
        features=(*_features(session, hello), *hub.features),
        filters=tuple(filters.known()),
        addresses=() if session.is_in_process else config.addresses,
        subscriptions=subscriptions,
        limits=_limits_for(config, session.peer, hub.budgets.frame_limit_of(session)),
    )


def agreed_version(hello: Hello) -> str | None:
    """Return the protocol version with the major number that the client has asked for, or None if there is none."""
    return _VERSION_OF_MAJOR.get(hello.version.partition(".")[0])


def filters_of(hello: Hello) -> frozenset[int]:
    """Return the transfer filters that the client supports."""
    numbers_by_name = filters.known()
    return _intern_filters(frozenset(numbers_by_name[name] for name in hello.filters if name in numbers_by_name))


@functools.lru_cache(maxsize=64)
def _intern_filters(numbers: frozenset[int]) -> frozenset[int]:
    """Intern a set of filters, which saves 216 bytes per session."""
    return numbers


def _features(session: Session, hello: Hello) -> tuple[str, ...]:
    """Return the features that both client and server support (``docs/reference/protocol.md`` section 5)."""
    requested: tuple[str, ...] = tuple(
        name for name in ("renew", JOBS_FEATURE, OPERATE, BIND_FEATURE, STOP_NOTICE_FEATURE) if name in hello.features
    )
    if awaits_bind(session.hub, hello):
        requested += (AWAIT_BIND_FEATURE,)
    return requested if session.unacked is None else ("resume", *requested)


def _limits_for(config: Config, peer: IPeer | None, budget_bytes_max: int | None) -> Limits:
    """Return the limits to announce. The user's budget or a WebSocket listener may have a lower limit on messages."""
    limits = Limits(
        frame_bytes_max=config.limits.frame_bytes_max,
        metadata_bytes_max=config.limits.metadata_bytes_max,
        pending_pulls_max=config.limits.pending_pulls_max,
        subscriptions_max=config.limits.subscriptions_max,
        registrations_max=config.limits.registrations_max,
    )
    if budget_bytes_max is not None:
        limits = msgspec.structs.replace(limits, frame_bytes_max=budget_bytes_max, frame_limit_name=BUDGET_LIMIT)
    if peer is None or peer.transport not in ("ws", "wss"):
        return limits
    for listener in config.listeners:
        message_bytes_max = listener.websocket.message_bytes_max
        if listener.label == peer.listener and message_bytes_max < limits.frame_bytes_max:
            return msgspec.structs.replace(limits, frame_bytes_max=message_bytes_max, frame_limit_name=WEBSOCKET_LIMIT)
    return limits
