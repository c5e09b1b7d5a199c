"""The ``relay cluster`` commands that are not generated from admin operations: ``status`` and ``token``."""

from __future__ import annotations

import os
import time
from typing import Any

import click

from relay.cli.client import connection
from relay.cli.param_types import FiniteRange
from relay.cli.terminal import echo
from relay.config.types import SECONDS_MAX
from relay.errors import ConfigError


@click.command()
@click.option(
    "--wait",
    "wait_s",
    type=FiniteRange(0, SECONDS_MAX),
    default=0.0,
    metavar="SECONDS",
    help="Wait up to this long for the node to accept a connection and the cluster to become healthy.",
)
@connection
def status(wait_s: float, **options: Any) -> None:
    """Show the nodes, links and Raft groups as every node sees them. Exit with 1 unless the cluster is healthy."""
    from relay.cli.cluster_status import run

    raise SystemExit(run(wait_s, options))


@click.command()
@click.option(
    "--config",
    "file",
    type=click.Path(),
    default="relay.yaml",
    show_default=True,
    help="A node configuration that contains the cluster's secret.",
)
@click.option(
    "--expires",
    "lifetime_s",
    required=True,
    type=FiniteRange(1, SECONDS_MAX),
    metavar="TIME",
    help="Time until members that use this token must leave, such as 12h or 30d.",
)
def token(file: str, lifetime_s: float) -> None:
    """Print a join token, which lets a node join as a non-voting member without knowing the cluster's secret.

    Its part of eight characters is its ID, with which `relay token revoke ID` revokes it.
    """
    from relay.cluster.membership.join_tokens import ID_BYTES, make_token
    from relay.config.loader.load import load

    section = load(file, os.environ).cluster
    if section is None or not section.secret:
        raise ConfigError(f"{file}: cluster.secret is not set; tokens are made from it")
    expires_at_s = int(time.time() + lifetime_s)
    echo(make_token(str(section.secret).encode(), section.name, expires_at_s, os.urandom(ID_BYTES)))
