"""Runs the checks that go beyond a single setting: conflicts, missing files or packages, and unsafe combinations.

The checks for each section are in a separate module. Each check yields one message per problem. The module for an
optional feature is imported only if that feature is configured. No check opens a port, makes a request or starts
anything.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from twisted.application.reactors import getReactorTypes

from relay.compat.registry import integrations_for, plugins_for
from relay.config import Config
from relay.config.loader.error_messages import suggest_closest
from relay.config.loader.protocol_plugins import load_plugin
from relay.config.proxy import Proxy
from relay.errors import ConfigError
from relay.node.checks.auth import check_anonymous, check_authentication
from relay.node.checks.channels import check_channels
from relay.node.checks.cluster import check_cluster, check_mesh, check_registry
from relay.node.checks.components import check_components
from relay.node.checks.config_sources import check_config_sources
from relay.node.checks.egress_proxy import check_egress_proxy
from relay.node.checks.guards.report import guard_problems
from relay.node.checks.guards.roles import unasked_authorizer_problems
from relay.node.checks.guests import check_guests, check_guests_beside_plugins
from relay.node.checks.key_groups import check_key_groups
from relay.node.checks.limits import check_limits
from relay.node.checks.listeners import check_certificates, check_listeners, check_turn
from relay.node.checks.log_export import check_log_export
from relay.node.checks.published_directories import check_published_directories
from relay.node.checks.queues import check_queues, check_schedules
from relay.node.checks.read_hooks import read_hook_problems
from relay.node.checks.redis import check_redis
from relay.node.checks.tracing import check_tracing
from relay.node.checks.webhooks import check_webhooks
from relay.node.checks.windows import check_windows

_PLUGIN: Final = re.compile(r"[A-Za-z_][\w.]*:[A-Za-z_][\w.]*")


def check(config: Config) -> None:
    """Raise ``ConfigError`` for the first problem in ``config``, if there is one."""
    messages = problems(config)
    if messages:
        more = f" (and {len(messages) - 1} more: relay config check lists them)" if len(messages) > 1 else ""
        raise ConfigError(messages[0] + more)


def problems(config: Config) -> list[str]:
    """Return a message for each problem in ``config``. An empty list means it is valid."""
    messages: list[str] = []
    checks = (
        check_windows,
        check_listeners,
        check_anonymous,
        check_guests,
        guard_problems,
        check_published_directories,
        check_certificates,
        check_authentication,
        check_channels,
        check_queues,
        check_schedules,
        check_webhooks,
        check_cluster,
        check_redis,
        check_key_groups,
        check_mesh,
        check_registry,
        check_tracing,
        check_egress_proxy,
        check_limits,
        _check_workers,
        _check_proxy,
        _check_miscellaneous,
        check_turn,
        _check_tunnels,
        _check_brokers,
        _check_integrations,
        _check_standby_listeners,
        check_log_export,
        check_components,
        check_config_sources,
    )
    for run_check in checks:
        messages += run_check(config)
    return messages


def problems_with_plugins(config: Config, plugins: Sequence[Any]) -> list[str]:
    """Return a message for each problem of access control that can be judged only once the plugins are loaded."""
    return [
        *check_guests_beside_plugins(config, plugins),
        *unasked_authorizer_problems(config, plugins),
        *read_hook_problems(config, plugins),
    ]


def _check_brokers(config: Config) -> Iterator[str]:
    if config.bridges or config.bus is not None:
        from relay.node.checks import brokers  # only needed with brokers

        yield from brokers.problems(config)


def _check_workers(config: Config) -> Iterator[str]:
    if config.workers != 1:
        from relay.node.workers import identity

        yield from identity.problems(config)


def _check_proxy(config: Config) -> Iterator[str]:
    if config.proxy != Proxy():
        from relay.nat.proxy import validation

        yield from (f"proxy.{problem}" for problem in validation.section_problems(config.proxy))


def _check_integrations(config: Config) -> Iterator[str]:
    for integration in integrations_for(config):
        try:
            integration.read_settings(config)
        except ConfigError as error:
            yield str(error)
        else:
            yield from integration.check(config)

    plugins = plugins_for(config)
    for protocol in config.protocol_settings:
        plugin = plugins.get(protocol) or load_plugin(protocol)  # Its listener may have been stopped.
        if plugin is None or plugin.settings_type is None:
            yield f"protocol_settings.{protocol}: no installed plugin takes these settings; correct or remove the entry"


def _check_standby_listeners(config: Config) -> Iterator[str]:
    """Check that no standby listener has the name of a different listener.

    A standby listener that has been started also appears in ``listeners``, which is not a conflict.
    """
    by_label = {listener.label: listener for listener in config.listeners}
    for index, listener in enumerate(config.standby_listeners):
        if by_label.setdefault(listener.label, listener) != listener:
            yield f"standby_listeners[{index}].name: {listener.label!r} is the name of another listener too"


def _check_tunnels(config: Config) -> Iterator[str]:
    if config.tunnels is not None:
        from relay.node.nat.tunnels import check

        yield from check.problems(config.tunnels)


def _check_miscellaneous(config: Config) -> Iterator[str]:
    if config.reactor not in ("auto", "uv"):
        reactor_names = {"auto", "uv", *(installer.shortName for installer in getReactorTypes())}
        if config.reactor not in reactor_names:
            yield f"reactor: there is no reactor {config.reactor!r}{suggest_closest(config.reactor, reactor_names)}"
    for index, plugin in enumerate(config.handlers.plugins):
        if not _PLUGIN.fullmatch(plugin):
            yield f"handlers.plugins[{index}]: expected module:attribute, got {plugin!r}"
