"""Registers the wire protocols that other packages provide.

A package declares an entry point in the group ``relay.protocols``. The entry point refers to an ``Integration``, a
``DialectSpec`` or a sequence of specs. To enable the protocol, users add the entry point's name to a listener's
``protocols``.
"""

from __future__ import annotations

from typing import Final

from relay.compat.base import Integration
from relay.compat.registry import PLUGIN_INTEGRATIONS
from relay.config import Config
from relay.dialects import registry
from relay.dialects.registry import DialectSpec
from relay.errors import ConfigError

GROUP: Final = "relay.protocols"


def register_protocols(config: Config) -> None:
    """Load a plugin for each protocol in ``config`` that is not registered yet.

    Plugins that the configuration does not use are never imported.

    Raises:
        ConfigError: If a required plugin cannot be imported or is invalid.
    """
    listeners = (*config.listeners, *config.standby_listeners)
    missing = {name for listener in listeners for name in listener.protocols} - set(registry.protocols())
    for protocol in sorted(missing):
        integration = load_plugin(protocol)
        if integration is not None:
            _register(protocol, integration)


def load_plugin(protocol: str) -> Integration | None:
    """Import the plugin for ``protocol``, or return None if none is installed. May raise ``ConfigError``."""
    from importlib.metadata import entry_points  # imported lazily: it scans every installed package

    entry = next((entry for entry in entry_points(group=GROUP) if entry.name == protocol), None)
    if entry is None:
        return None
    try:
        declared = entry.load()
    except Exception as error:  # a plugin's module may raise anything
        raise ConfigError(f"protocol {protocol}: cannot load {entry.value}: {error!r}") from error

    if isinstance(declared, Integration):
        integration = declared
    else:
        integration = Integration()
        integration.dialects = declared if isinstance(declared, list | tuple) else [declared]

    if not _are_specs_for(protocol, integration.dialects):
        raise ConfigError(
            f"protocol {protocol}: {entry.value} must be a DialectSpec with protocol={protocol!r}, "
            "a list of them, or an instance of Integration with such a list as its dialects"
        )
    return integration


def _are_specs_for(protocol: str, specs: object) -> bool:
    if not isinstance(specs, list | tuple) or not specs:
        return False
    return all(isinstance(spec, DialectSpec) and spec.protocol == protocol for spec in specs)


def _register(protocol: str, integration: Integration) -> None:
    for spec in integration.dialects:
        if spec.name in registry.SPECS_BY_NAME or spec.name in registry.protocols():
            raise ConfigError(f"protocol {protocol}: the name {spec.name!r} belongs to another protocol")
    registry.SPECS_BY_NAME.update({spec.name: spec for spec in integration.dialects})
    PLUGIN_INTEGRATIONS[protocol] = integration
