"""Tells the user how to install the libraries of an optional feature."""

from __future__ import annotations

import shlex
from contextlib import suppress
from importlib.metadata import PackageNotFoundError, requires
from typing import Final

DISTRIBUTIONS: Final = ("relay-messaging", "relay-messaging-client")


def install_hint(extra: str) -> str:
    """Return instructions for installing one of relay's extras, for use at the end of an error message.

    The suggested pip command lists the extra's libraries instead of naming relay. relay may have been installed from
    a checkout, and the package of that name on the user's index could come from anyone.
    """
    for distribution in DISTRIBUTIONS:
        with suppress(PackageNotFoundError):
            entries = (entry.partition(";") for entry in requires(distribution) or ())
            libraries = [library.strip() for library, _, marker in entries if f'extra == "{extra}"' in marker]
            if libraries:
                return f"install relay's {extra} extra: pip install {shlex.join(libraries)}"
    return f"install relay's {extra} extra: pip install '.[{extra}]' in relay's source directory"
