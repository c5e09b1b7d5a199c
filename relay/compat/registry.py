"""Lists the integrations: those that ship with relay, and those of the protocol plugins that have been loaded."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from relay.compat.base import BuiltinIntegration, Integration

if TYPE_CHECKING:
    from relay.config import Config, Listener

_PACKAGES: Final = ("centrifuge", "due", "teleport", "cable", "fabrica", "majula", "crossbar")
"""The order decides which protocol gets a WebSocket that several could serve, and in which order services start."""

BUILTIN_INTEGRATIONS: Final[tuple[BuiltinIntegration, ...]] = tuple(
    import_module(f"relay.compat.{package}.integration").INTEGRATION for package in _PACKAGES
)

PLUGIN_INTEGRATIONS: Final[dict[str, Integration]] = {}
"""The integrations that ``relay.config.loader.protocol_plugins`` has loaded, by protocol."""


def integrations_for(config: Config) -> list[Integration]:
    """Return the built-in integrations, followed by those of the plugins whose protocols ``config`` uses."""
    return [*BUILTIN_INTEGRATIONS, *plugins_for(config).values()]


def plugins_for(config: Config) -> dict[str, Integration]:
    """Return the integrations of the plugins whose protocols ``config`` uses, by protocol."""
    listeners = (*config.listeners, *config.standby_listeners)
    used_protocols = {protocol for listener in listeners for protocol in listener.protocols}
    return {protocol: plugin for protocol, plugin in PLUGIN_INTEGRATIONS.items() if protocol in used_protocols}


def is_enabled_on(integration: Integration, listener: Listener) -> bool:
    """Return whether the listener enables one of the integration's protocols."""
    protocols = [spec.protocol for spec in integration.dialects]
    if isinstance(integration, BuiltinIntegration):
        protocols += integration.extended_protocols
    return any(protocol in listener.protocols for protocol in protocols)
