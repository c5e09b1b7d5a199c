"""Alternative names for commands."""

from __future__ import annotations

import copy

import click


def alias(command: click.Command, name: str) -> click.Command:
    """Return a copy of ``command`` named ``name``, which works like the original but is not listed in ``--help``."""
    renamed = copy.copy(command)
    renamed.name = name
    renamed.hidden = True
    return renamed
