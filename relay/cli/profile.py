"""``relay node profile``: shows where a running node spends its time."""

from __future__ import annotations

from typing import Any

import click

from relay.admin.schema.profiles import SECONDS_MAX, TakeProfile
from relay.cli.client import connection
from relay.cli.param_types import FiniteRange


@click.command()
@click.option(
    "--seconds",
    type=FiniteRange(min=0, min_open=True, max=SECONDS_MAX),
    default=TakeProfile().seconds,
    show_default=True,
    help="How long to profile.",
)
@click.option("--output", type=click.Path(dir_okay=False), help="Also save the profile, for pstats or SnakeViz.")
@click.option("--node", default="", help="Another node, by its name or its number in `relay cluster show`.")
@connection
def profile(**options: Any) -> None:
    """Profile a running node with cProfile, and print the functions that took the most time.

    The node is slower meanwhile. The figures are the sums over all of its workers.
    """
    from relay.cli.profile_run import run_profile

    raise SystemExit(run_profile(options))
