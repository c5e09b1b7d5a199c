"""Runs all the checks of access settings."""

from __future__ import annotations

from relay.config import Config
from relay.node.checks.guards.authenticators import authenticator_warnings
from relay.node.checks.guards.listeners import listener_warnings
from relay.node.checks.guards.patterns import pattern_warnings
from relay.node.checks.guards.roles import role_warnings
from relay.node.checks.guards.rules import rule_warnings


def guard_warnings(config: Config) -> list[str]:
    """Return a warning for each access setting that cannot take effect. ``config`` must be valid."""
    checks = (authenticator_warnings, role_warnings, listener_warnings, rule_warnings, pattern_warnings)
    return [warning for check in checks for warning in check(config)]
