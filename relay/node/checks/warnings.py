"""Warnings about valid configurations that may have surprising effects.

They are logged at start-up and printed by ``relay config check``.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from twisted.logger import Logger

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.config.loader.file_notes import file_notes
from relay.core.auth.chain import (
    anonymous_settings_for,
)
from relay.errors import ConfigError
from relay.node.checks.auth import access_warnings, login_settings
from relay.node.checks.components import component_warnings
from relay.node.checks.guards.report import guard_warnings
from relay.node.checks.limits import memory_budget_warnings, message_size_notes
from relay.node.checks.logouts import logout_warnings
from relay.node.checks.missing_access import omitted_permission_warnings, refused_login_warnings
from relay.node.checks.per_node import per_node_warnings
from relay.node.checks.published_directories import hidden_file_warnings
from relay.node.checks.secrets import secret_warnings
from relay.node.checks.user_budget import budget_warnings
from relay.node.endpoints import parse_endpoint

log = Logger()


def log_config_notes(config: Config, path: str | None = None) -> None:
    """Log the warnings and hints about ``config``, and about the file at ``path`` from which it was read."""
    try:
        for text in file_notes(path) if path else ():
            log.warn("{path}: {sentence}", path=path, sentence=text)
    except ConfigError as error:  # the file has changed since it was loaded
        log.warn("{error}", error=str(error))
    for text, is_warning in notes(config):
        emit = log.warn if is_warning else log.info
        emit("{sentence}", sentence=text)


def log_guard_warnings(config: Config) -> None:
    """Log the access settings that cannot take effect, or are missing. ``log_config_notes`` includes them."""
    for text in (*guard_warnings(config), *omitted_permission_warnings(config), *refused_login_warnings(config)):
        log.warn("{sentence}", sentence=text)


def notes(config: Config) -> Iterator[tuple[str, bool]]:
    """Yield ``(text, is_warning)`` for each remark about ``config``. A remark that is not a warning is only a hint."""
    if login_settings(config):
        for text in anonymous_name_warnings(config, login_settings(config)[0]):
            yield text, True
    for integration in BUILTIN_INTEGRATIONS:
        for text in integration.warnings(config):
            yield text, True
    for text in access_warnings(config):
        yield text, True
    for text in guard_warnings(config):
        yield text, True
    for text in omitted_permission_warnings(config):
        yield text, True
    for text in refused_login_warnings(config):
        yield text, True
    for text in logout_warnings(config):
        yield text, True
    for text in budget_warnings(config):
        yield text, True
    for text in hidden_file_warnings(config):
        yield text, True
    for text in component_warnings(config):
        yield text, True
    for text in per_node_warnings(config):
        yield text, True
    for text in memory_budget_warnings(config):
        yield text, True
    yield from message_size_notes(config)
    for text in secret_warnings(config):
        yield text, True
    for url in config.direct.ice_servers:
        if url.startswith(("turn:", "turns:")):
            yield f"direct.ice_servers: {url} is ignored, because TURN needs credentials; use direct.turn_servers", True

    # If every client must authenticate, only ``/metrics`` is exposed.
    has_anonymous_access = any(anonymous_settings_for(config, listener).enabled for listener in config.listeners)
    for text in _local_proxy_warnings(config):
        yield text, has_anonymous_access


def anonymous_name_warnings(config: Config, authenticator: str, plugins: Sequence[object] = ()) -> Iterator[str]:
    """Warn that anonymous clients can no longer give a user name, because ``authenticator`` now authenticates users.

    There is no warning for a listener on which the ``names`` setting is set explicitly.
    """
    settings = {listener.label: anonymous_settings_for(config, listener, plugins) for listener in config.listeners}
    affected = [label for label, anonymous in settings.items() if anonymous.enabled and anonymous.names is None]
    if affected:
        yield (
            f"anonymous clients that give a user name are refused on listener {', '.join(affected)}, because "
            f"{authenticator} authenticates users, whom they could pose as. To accept them anyway, set "
            "`names: true` in auth.anonymous or in a listener's anonymous section. To silence this warning, set "
            "`names: false`"
        )


def _local_proxy_warnings(config: Config) -> Iterator[str]:
    """Warn that a proxy on the same host can make remote clients appear to be local.

    That happens unless the proxy forwards the client's Host header or address.
    """
    exposed = [
        listener.label
        for listener in config.listeners
        if _may_be_proxied(listener, anonymous_settings_for(config, listener).enabled)
    ]
    if login_settings(config) and exposed:
        yield (
            f"listener {', '.join(exposed)} is reachable from this machine only. If a proxy forwards to it, all "
            "clients count as local, unless the proxy sends Host and X-Forwarded-For, or the PROXY header: "
            "docs/deployment/load-balancers.md. To silence this message, add the proxy to the listener's "
            "proxies.trusted, or set its proxy_protocol"
        )


def _may_be_proxied(listener: Listener, anonymous: bool) -> bool:
    """Return whether this local listener might be exposed by a proxy that relay does not know about.

    Only listeners that would give a seemingly local client extra access count: those that allow anonymous sessions
    (``anonymous``), and those that serve HTTP, WebSocket or the admin API.
    """
    if listener.protocols == ("proxy",):
        return False
    serves_http = not {"http", "websocket", "admin"}.isdisjoint(listener.protocols)
    if listener.transport != "stream" or not (anonymous or serves_http):
        return False
    return parse_endpoint(listener.address).is_local and not (listener.proxies.trusted or listener.proxy_protocol)
