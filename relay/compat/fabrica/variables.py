"""What becomes of Fabrica's environment variables, besides the settings that ``config.loader.fabrica_env`` changes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from relay.config import Config
from relay.config.loader.fabrica_env import REGISTRY_SETTINGS, first_address, reads_fabrica_variables
from relay.config.registry import REGISTRY

TRACE_ATTRIBUTES: Final = {
    "REGION": "cloud.region",
    "ZONE": "cloud.availability_zone",
    "DEPLOY_ENV": "deployment.environment.name",
    "ADDRS": "server.address",
}
"""The attribute of OpenTelemetry's semantic conventions that each variable sets."""


def trace_attributes(config: Config, environ: Mapping[str, str]) -> dict[str, str]:
    """Return the attributes that describe this node in traces. A setting of the registry overrides its variable."""
    attributes = {}
    for variable, text in _variables(config, environ).items():
        if variable in TRACE_ATTRIBUTES:
            setting = "" if config.registry is None else getattr(config.registry, REGISTRY_SETTINGS[variable])
            attributes[TRACE_ATTRIBUTES[variable]] = setting or text
    return attributes


def variable_warnings(config: Config, environ: Mapping[str, str]) -> Iterator[str]:
    """Yield a message for each variable that is set, but has no effect."""
    registry = config.registry
    for variable, text in _variables(config, environ).items():
        name = REGISTRY_SETTINGS[variable]
        if registry is not None and str(getattr(registry, name)) != text:
            yield f"{variable}: this variable is ignored, because registry.{name} is set"
        elif not _has_effect(config, variable):
            remedy = "a registry, and `find: [registry]` in the mesh or cluster"
            if variable in TRACE_ATTRIBUTES:
                remedy += ", or a tracing section"
            yield f"{variable}: this variable is ignored; it needs {remedy}"


def _variables(config: Config, environ: Mapping[str, str]) -> dict[str, str]:
    if not reads_fabrica_variables(config):
        return {}
    texts = {variable: environ.get(variable, "") for variable in REGISTRY_SETTINGS}
    texts["ADDRS"] = first_address(texts["ADDRS"])
    return {variable: text for variable, text in texts.items() if text}


def _has_effect(config: Config, variable: str) -> bool:
    if config.tracing is not None and variable in TRACE_ATTRIBUTES:
        return True
    if config.registry is None:
        return False
    if config.registry.services and variable in ("REGION", "ZONE"):
        return True  # Services in the same place are preferred.
    return _has_registry_entry(config)


def _has_registry_entry(config: Config) -> bool:
    if config.registry is None or config.registry.kind == "kubernetes":  # Kubernetes lists the pods by itself.
        return False
    if config.cluster is not None:
        return REGISTRY in config.cluster.find and not config.cluster.is_member
    return config.mesh is not None and REGISTRY in config.mesh.find
