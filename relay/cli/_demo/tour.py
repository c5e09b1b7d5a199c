"""Leads through the demo: starts the cluster and its clients, prints what to try, and kills the leader on request."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import stat
import sys
import time
from contextlib import ExitStack
from typing import Final

from relay.cli._config_generator import LOOPBACK, Node
from relay.cli._demo.cluster import Cluster, wait_for
from relay.cli._demo.traffic import ACTIVITIES, Traffic
from relay.cli.terminal import echo

INPUT_BYTES: Final = 4096
STOP_TIMEOUT_S: Final = 10.0
INVITATION: Final = "\nPress Enter to kill the leader and bring it back, or Ctrl-C to stop and delete everything."


async def run_until_stopped() -> None:
    """Run the demo until a signal or an error ends it, and clean up."""
    stop_requested = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            asyncio.get_running_loop().add_signal_handler(number, stop_requested.set)

    with ExitStack() as resources:
        cluster = Cluster(resources)
        # In the default mode, a message during the interpreter's shutdown would try to create the file again.
        logging.basicConfig(
            filename=cluster.directory / "clients.log", filemode="w", format="%(asctime)s %(name)s %(message)s"
        )
        presentation = asyncio.create_task(_present(cluster))
        presentation.add_done_callback(lambda task: stop_requested.set())
        await stop_requested.wait()

        presentation.cancel()
        await asyncio.wait([presentation], timeout=STOP_TIMEOUT_S)
        if presentation.done() and not presentation.cancelled():
            # It ends by itself only with an error.
            echo(f"The demo has failed. Its logs are kept in {cluster.save_logs()}", err=True)
            presentation.result()
    echo("\nStopped the nodes and deleted their files.", multiline=True)


async def _present(cluster: Cluster) -> None:
    started_at = time.monotonic()
    echo(f"Starting three nodes in {cluster.directory}, which also has their configuration and logs.")
    await cluster.start()

    traffic = Traffic(cluster)
    try:
        async with asyncio.TaskGroup() as tasks:
            for client in traffic.clients():
                tasks.create_task(client)
            await _wait_for_progress(traffic)
            echo(f"Ready after {time.monotonic() - started_at:.1f} s.")
            _print_counts(traffic)
            _print_things_to_try(cluster, await cluster.find_leader())

            while True:
                echo(INVITATION, multiline=True)
                await _wait_for_enter()
                await _show_failover(cluster, traffic)
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None  # The command line prints a RelayError as one line, but not a group.


async def _show_failover(cluster: Cluster, traffic: Traffic) -> None:
    await cluster.start()  # The user may have killed a node too, and two must remain.
    old_leader = await cluster.find_leader()
    killed_at = time.monotonic()
    cluster.kill(old_leader)
    echo(f"Killed node {old_leader.number}, the leader, with SIGKILL.")
    new_leader = await cluster.find_leader()
    echo(f"Node {new_leader.number} took over after {time.monotonic() - killed_at:.2f} s.")

    await _wait_for_progress(traffic)
    echo(f"All clients were working on the two other nodes after {time.monotonic() - killed_at:.1f} s.")
    _print_counts(traffic)
    await _compare_orders(traffic)

    await cluster.start()
    echo(f"Node {old_leader.number} is back.")


async def _wait_for_progress(traffic: Traffic) -> None:
    """Wait until every activity has succeeded twice more. The first success may have been under way already."""
    before = traffic.counts.copy()

    def find_obstacle() -> str | None:
        stalled = [name for name in ACTIVITIES if traffic.counts[name] < before[name] + 2]
        return f"there are no {' or '.join(stalled)}; last error: {traffic.last_error}" if stalled else None

    await wait_for(find_obstacle)


async def _compare_orders(traffic: Traffic) -> None:
    """Check that the subscriber gets every order that has been acknowledged so far."""
    acknowledged = traffic.counts["orders"]

    def find_obstacle() -> str | None:
        received = traffic.orders_received
        return f"only {received} of {acknowledged} orders were received" if received < acknowledged else None

    await wait_for(find_obstacle)
    received = min(traffic.orders_received, acknowledged)  # Later orders keep arriving.
    echo(f"Orders: {acknowledged} acknowledged, {received} received in order, {acknowledged - received} lost.")


async def _wait_for_enter() -> None:
    """Wait for a line on standard input. If there is no such input, wait until the demo is stopped."""
    loop = asyncio.get_running_loop()
    descriptor = sys.stdin.fileno()
    pressed = asyncio.Event()

    def read() -> None:
        loop.remove_reader(descriptor)
        if os.read(descriptor, INPUT_BYTES):
            pressed.set()

    # Other input, such as /dev/null, cannot be polled.
    if os.isatty(descriptor) or stat.S_ISFIFO(os.fstat(descriptor).st_mode):
        loop.add_reader(descriptor, read)
    await pressed.wait()


def _print_counts(traffic: Traffic) -> None:
    for name, description in ACTIVITIES.items():
        echo(f"  {traffic.counts[name]:>5} {description}")


def _print_things_to_try(cluster: Cluster, leader: Node) -> None:
    # The links use a follower, so that the console keeps working while the leader is down.
    follower = next(node for node in cluster.nodes if node != leader)
    url = f"http://{LOOPBACK}:{follower.web_port}"
    curl = f"curl -H 'Authorization: Bearer {cluster.keys.backend}'"
    echo(
        "\nOpen the console; the link signs you in:\n"
        f"  {url}/console#{cluster.keys.operator}\n"
        "Find out there why the job in the queue `invoices` fails, and enqueue a corrected copy.\n"
        "Fetch a page through the tunnel:\n"
        f"  curl http://{LOOPBACK}:{cluster.tunnel_port}/\n"
        "Ask the Autobahn component for the MQTT sensor's latest reading:\n"
        f"  {curl} -X POST {url}/api/v1/call/greenhouse.latest",
        multiline=True,
    )
