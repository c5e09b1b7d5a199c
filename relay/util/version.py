"""Looks up the installed version of relay."""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version


def installed_version() -> str:
    """Return the installed version of relay, or "0" for a checkout that is not installed."""
    try:
        return version("relay-messaging")
    except PackageNotFoundError:
        return "0"


def installed_major_version() -> int:
    """Return the first number of the installed version."""
    return int(installed_version().partition(".")[0])
