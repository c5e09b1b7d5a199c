"""Injects faults into real deployments under load, and checks everything that clients and back ends were told.

    python -m relay.test.campaigns.faults --on all --how common --parallel 3 --keep-going
        one fault of each kind on every deployment
    python -m relay.test.campaigns.faults --on redis,sentinel
        every fault that applies to these, in an order determined by --seed
    python -m relay.test.campaigns.faults --rounds 200 --how kill-leader --rate 300
        the recovery times of a cluster
    python -m relay.test.campaigns.faults --on redis --python /opt/old/.venv/bin/python
        the nodes of another installation

The exit status is 1 on any problem. Faults that this machine does not permit are skipped, and the reason is printed.
docs/internals/testing.md describes the faults and the checks.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import json
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Collection
from functools import partial
from typing import Any

from relay.test.campaigns.faults.campaign import Campaign
from relay.test.campaigns.faults.catalog import COMMON_FAULTS, DEPLOYMENTS, FAULTS, WORKLOADS
from relay.test.campaigns.faults.clients import WAIT_S
from relay.test.campaigns.faults.report import format_table, print_details


def create_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog=f"python -m {__package__}", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    add = parser.add_argument
    add("--on", type=partial(_parse_names, DEPLOYMENTS), default="cluster", help=f"all, or {','.join(DEPLOYMENTS)}")
    add("--how", type=_parse_faults, default="all", help="all, common, matches, or names of faults with commas")
    add("--list", action="store_true", help="print the names of the faults")
    add("--parallel", type=_parse_count, default=1, help="deployments that run side by side")
    add("--rounds", type=int, default=0, help="default: one for each fault")
    add("--leader-kills", type=int, default=0, help="add kill-leader rounds until there are this many")
    add("--acknowledged", type=int, default=0, help="keep killing leaders until this many messages are acknowledged")
    add("--no-namespaces", action="store_true", help="on loopback, without faults of the network")
    add("--python", dest="nodes_python", type=_parse_python, default=sys.executable, help="the nodes' interpreter")
    add_load_options(parser)

    add = parser.add_argument_group("producers that retry").add_argument
    add("--channels", type=_parse_count, default=4, help="their channels; they have an eighth as many queues")
    add("--burst", type=_parse_count, default=1, help="publications in flight for each channel")
    add("--publications", type=int, default=0, help="publications to send at full speed in each round")
    add("--jobs", type=int, default=0, help="jobs to send at full speed in each round")

    add = parser.add_argument_group("Redis").add_argument
    add("--valkey", action="store_true", help="use Valkey from conda-forge instead of Redis")
    add("--wait-replicas", type=int, default=1, help="with 0, a failover should cause problems")
    add("--silent", type=float, default=2.0, help="the setting redis.silent_s; raise it for a heavy load")
    add("--node-workers", type=_parse_count, default=1, help="processes of each node")
    add("--slots", type=_parse_count, default=50, help="slots that a resharding moves")
    add("--fill", type=int, default=150, help="idle channels of 8 KiB on redis-histories")
    return parser


def add_load_options(parser: argparse.ArgumentParser) -> None:
    """Add the options that every ``Campaign`` needs."""
    add = parser.add_argument
    add("--seed", type=int, default=1)
    add("--only", type=partial(_parse_names, WORKLOADS), default="all", help="workloads; most faults need keys")
    add("--seconds", type=float, default=0.0, help="begin no round after so many")
    add("--hold", type=float, default=1.0, help="seconds that faults last at most after the next write")
    add("--patience", type=float, default=WAIT_S, help="seconds within which beliefs must converge after a repair")
    add("--grace", type=float, default=2.0, help="seconds beyond the lease within which a successor must start")
    add("--workers", type=_parse_count, default=1, help="clients of each node that write and read keys")
    add("--rate", type=float, default=20.0, help="single publications and puts a second, in all")
    add("--batched-rate", type=float, default=0.0, help="further publications a second, in batches")
    add("--profile", choices=("lan", "wan"), default="lan", help="the timing of a Raft cluster")
    add("--keep-going", action="store_true", help="continue after a round that has problems")
    add("--json", action="store_true")
    add("--verbose", action="store_true", help="print each round and problem at once, to standard error")


def _parse_names(known: Collection[str], text: str) -> list[str]:
    names = list(known) if text == "all" else text.split(",")
    for name in names:
        if name not in known:
            raise argparse.ArgumentTypeError(f"{name!r} is unknown; choose from {', '.join(known)}")
    return names


def _parse_faults(text: str) -> list[str]:
    if text == "matches":
        return [name for name, fault in FAULTS.items() if "matches" in fault.needs]
    return list(COMMON_FAULTS) if text == "common" else _parse_names(FAULTS, text)


def _parse_count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a positive integer")
    return int(text)


def _parse_python(text: str) -> str:
    if not os.path.isfile(text):
        raise argparse.ArgumentTypeError(f"{text} does not exist; give the python of a virtual environment")
    return os.path.abspath(text)


def run_until_terminated(work: Awaitable[Any]) -> Any:
    """Run ``work``, and cancel it on SIGTERM so that it still cleans up."""

    async def run() -> Any:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
        return await work

    gc.disable()  # Collect only between rounds, so that the pauses do not count as recovery time.
    try:
        return asyncio.run(run())
    finally:
        gc.enable()


def run_and_report(campaign: Campaign) -> int:
    """Run a campaign in this process, print its results, and return the exit status."""
    figures = run_until_terminated(campaign.run())
    if campaign.options.json:
        print(json.dumps(figures))
    else:
        print_details(figures)
    return 0 if figures["ok"] else 1


async def _run_side_by_side(arguments: list[str], names: list[str], parallel: int) -> dict[str, dict[str, Any]]:
    """Run each deployment's campaign in a process of its own, so that their clients do not delay each other."""
    turns = asyncio.Semaphore(parallel)

    async def run(name: str) -> dict[str, Any]:
        async with turns:
            command = (sys.executable, "-m", __package__, *arguments, "--on", name, "--json")
            # In its own session, it gets no Ctrl-C from the terminal, so no second signal interrupts its clean-up.
            process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE, start_new_session=True)
            try:
                output, _ = await process.communicate()
            except asyncio.CancelledError:
                process.terminate()
                await process.communicate()
                raise
        if output:
            return json.loads(output)
        return {"faults": {}, "skipped": {}, "problems": [f"crashed with status {process.returncode}"], "ok": False}

    async with asyncio.TaskGroup() as group:
        tasks = {name: group.create_task(run(name)) for name in names}
    return {name: task.result() for name, task in tasks.items()}


def main(arguments: list[str]) -> int:
    parser = create_parser()
    options = parser.parse_args(arguments)
    if options.list:
        print("\n".join(FAULTS))
        return 0
    targets = {FAULTS[name].target for name in options.how}
    names = [name for name in options.on if targets & DEPLOYMENTS[name].parts]
    if not names:
        parser.error(f"none of these faults applies to {', '.join(options.on)}; choose another deployment with --on")
    if len(options.on) == 1:
        return run_and_report(Campaign(options, names[0]))

    results = run_until_terminated(_run_side_by_side(arguments, names, options.parallel))
    if options.json:
        print(json.dumps(results))
    else:
        for name, figures in results.items():
            print(f"{name}:")
            print_details(figures)
            print()
        print(format_table(options.how, results))
    return 0 if all(figures["ok"] for figures in results.values()) else 1
