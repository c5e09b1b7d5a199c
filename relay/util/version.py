"""Looks up the installed version of relay."""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version

# This is read together with the code, because another version may be installed while the process runs.
try:
    _VERSION = version("relay-messaging")
except PackageNotFoundError:
    _VERSION = "0"


def installed_version() -> str:
    """Return the version of relay that this process runs, or "0" for a checkout that is not installed."""
    return _VERSION


def installed_major_version() -> int:
    """Return the first number of the installed version."""
    return int(installed_version().partition(".")[0])
