"""Reads the environment variables with which Fabrica Net describes a deployment.

Fabrica Net is a third-party networking library for games, and Janus is its gateway. The variables have generic names,
such as ``OFFLINE``, that other software may use too. They are therefore read only if the node serves Fabrica or Janus
clients, and they change only settings that still have their default value.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from relay.config import Config
from relay.config.registry import Registry
from relay.errors import ConfigError

PROTOCOLS: Final = frozenset(("fabrica", "janus"))
REGISTRY_SETTINGS: Final = {
    "REGION": "region",
    "ZONE": "zone",
    "DEPLOY_ENV": "environment",
    "ADDRS": "host",
    "WEIGHT": "weight",
}
BOOLEANS: Final = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
"""The values that Go's ``strconv.ParseBool`` accepts, in lower case."""


def reads_fabrica_variables(config: Config) -> bool:
    """Return whether the node serves Fabrica or Janus clients, and so takes the variables to be meant for it."""
    return any(not PROTOCOLS.isdisjoint(listener.protocols) for listener in config.listeners)


def first_address(addresses: str) -> str:
    """Return the first address in the value of ``ADDRS``, because a registry's entry has only one."""
    return addresses.partition(",")[0].strip()


def with_fabrica_variables(config: Config, environ: Mapping[str, str]) -> Config:
    """Return ``config`` with Fabrica's variables applied. Raises ``ConfigError`` for an invalid value."""
    if not reads_fabrica_variables(config):
        return config
    offline = environ.get("OFFLINE") or "false"
    if offline.lower() not in BOOLEANS:
        raise ConfigError(f"OFFLINE: expected true or false, got {offline!r}")
    registry = None if config.registry is None else _override_registry(config.registry, environ)
    return replace(config, registry=registry, offline=config.offline or BOOLEANS[offline.lower()])


def _override_registry(registry: Registry, environ: Mapping[str, str]) -> Registry:
    fields = {field.name: field for field in msgspec.structs.fields(Registry)}
    for variable, name in REGISTRY_SETTINGS.items():
        text = environ.get(variable, "")
        if variable == "ADDRS":
            text = first_address(text)
        if text and getattr(registry, name) == fields[name].default:
            try:
                registry = replace(registry, **{name: msgspec.convert(text, fields[name].type, strict=False)})
            except msgspec.ValidationError as error:
                raise ConfigError(f"{variable}: {text!r} is not valid for registry.{name}: {error}") from None
    return registry
