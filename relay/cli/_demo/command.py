"""The ``relay demo`` command."""

from __future__ import annotations

import asyncio

import click

from relay.util import platforms


@click.command()
def demo() -> None:
    """Run a temporary three-node cluster with some traffic, and print a link to its console.

    The clients are an MQTT sensor, an Autobahn component, a queue's consumer, a tunnel, two peers on a direct path,
    and the publisher and subscriber of a durable channel. A plugin runs a task on one of the nodes, and has a job that
    keeps failing. Everything uses free ports on 127.0.0.1.

    Enter kills the leader, shows how the cluster recovers, and starts the node again. Ctrl-C stops the nodes and
    deletes their files. If the demo fails, it keeps the logs and says where.
    """
    platforms.require_posix("the demo's cluster")

    # Imported lazily: it needs modules that Windows lacks, and --help should stay fast.
    from relay.cli._demo.tour import run_until_stopped

    asyncio.run(run_until_stopped())
