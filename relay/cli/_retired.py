"""The retired option ``--defaults`` of the commands that write a configuration."""

from __future__ import annotations

import click

from relay.config.loader.retired import RETIRED, VERSION


def _check_version(ctx: click.Context, param: click.Parameter, version: int | None) -> None:
    if version not in (None, RETIRED[VERSION].value):
        raise click.BadParameter(f"{RETIRED[VERSION].step}. Then leave this option out")


retired_defaults_option = click.option("--defaults", type=int, hidden=True, expose_value=False, callback=_check_version)
"""Accepts the version that the loader accepts, without any effect, and refuses any other."""
