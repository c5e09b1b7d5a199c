"""Runs all the checks of access settings."""

from __future__ import annotations

from relay.config import Config
from relay.node.checks.common import FailsOpen
from relay.node.checks.guards.authenticators import authenticator_warnings
from relay.node.checks.guards.listeners import listener_findings
from relay.node.checks.guards.patterns import pattern_findings
from relay.node.checks.guards.roles import role_findings
from relay.node.checks.guards.rules import rule_findings


def guard_problems(config: Config) -> list[str]:
    """Return an error message for each access setting that certainly leaves open what it is meant to protect."""
    return [finding for finding in _findings(config) if isinstance(finding, FailsOpen)]


def guard_warnings(config: Config) -> list[str]:
    """Return a warning for each other access setting that may have no effect."""
    return [finding for finding in _findings(config) if not isinstance(finding, FailsOpen)]


def _findings(config: Config) -> list[str]:
    checks = (authenticator_warnings, role_findings, listener_findings, rule_findings, pattern_findings)
    return [finding for check in checks for finding in check(config)]
