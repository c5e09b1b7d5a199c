"""Registers the wire protocols that other packages provide.

A package declares an entry point in the group ``relay.protocols``. The entry point refers to a ``DialectSpec``, or to a
sequence of them. To enable the protocol, users add the entry point's name to a listener's ``protocols``.
"""

from __future__ import annotations

from typing import Final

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
    if not missing:
        return
    from importlib.metadata import entry_points  # imported lazily: it scans every installed package

    for entry in entry_points(group=GROUP):
        if entry.name in missing:
            missing.remove(entry.name)
            try:
                found = entry.load()
            except Exception as error:  # a plugin's module may raise anything
                raise ConfigError(f"protocol {entry.name}: cannot load {entry.value}: {error!r}") from error
            _register(entry.name, entry.value, list(found) if isinstance(found, list | tuple) else [found])


def _register(protocol: str, origin: str, specs: list[DialectSpec]) -> None:
    for spec in specs:
        if not isinstance(spec, DialectSpec) or spec.protocol != protocol:
            raise ConfigError(f"protocol {protocol}: {origin} must be a DialectSpec with protocol={protocol!r}")
        if spec.name in registry.ROWS or spec.name in registry.protocols():
            raise ConfigError(f"protocol {protocol}: the name {spec.name!r} in {origin} belongs to another protocol")
    registry.ROWS.update({spec.name: spec for spec in specs})
