"""Implements ``relay raft lock`` and ``relay raft election`` with the client's locks and elections."""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import socket
from contextlib import suppress
from typing import Final

import msgspec

from relay.cli.client_run import COMMAND_NOT_STARTED, Options
from relay.cli.exit_codes import FAILED, UNKNOWN, show_error
from relay.cli.terminal import echo
from relay.client.aio import Client
from relay.client.coordination.elections import FencingToken, Leader, Lock
from relay.client.coordination.leases import MARGIN, LeaseLost
from relay.util import platforms
from relay.util.escaping import escape

TOKEN_VARIABLE: Final = "FENCING_TOKEN"
"""It does not begin with ``RELAY_``, because a node that runs as the command would take it for a setting."""
STOP_S: Final = 10.0
"""How long the command has to exit after an interrupt, while the lock is still held."""
SIGNAL_STATUS_BASE: Final = 128


async def run_under_lock(client: Client, options: Options) -> int:
    """Run the command while holding the lock, and return its exit status."""
    wait_s = math.inf if options["wait_s"] is None else options["wait_s"]
    owner = f"process {os.getpid()} on {socket.gethostname()}"
    try:
        election = client.key_group(options["group"]).election(options["name"])
        async with election.campaign(owner, ttl_s=options["ttl_s"], wait_s=wait_s) as lock:
            # A suspended holder could not renew the lock, and its command would go on.
            with platforms.refusing_suspension(_explain_refusal):
                return await _run_process(options["command"], lock, options["ttl_s"])
    except LeaseLost as error:
        show_error(error, options["as_json"])
        return UNKNOWN


def _explain_refusal() -> None:
    echo("relay: cannot be suspended while it holds a lock; press Ctrl-C to end the command", err=True)


async def _run_process(command: tuple[str, ...], lock: Lock, ttl_s: float) -> int:
    environment = {**os.environ, TOKEN_VARIABLE: _format_token(lock.token)}
    try:
        # In a session of its own, the command can be ended together with its children.
        process = await asyncio.create_subprocess_exec(*command, env=environment, start_new_session=True)
    except OSError as error:
        echo(f"relay: cannot run {command[0]}: {error.strerror}", err=True)
        return COMMAND_NOT_STARTED

    try:
        status = await process.wait()
    except asyncio.CancelledError:
        # After a loss, only the margin is left until another process can have the lock.
        await _end_process(process, STOP_S if lock.held else ttl_s * MARGIN / 2)
        raise
    return status if status >= 0 else SIGNAL_STATUS_BASE - status


async def _end_process(process: asyncio.subprocess.Process, grace_s: float) -> None:
    """Ask the command and its children to exit, and kill those that are left after ``grace_s``."""
    try:
        if platforms.IS_POSIX:
            with suppress(ProcessLookupError, TimeoutError):
                os.killpg(process.pid, signal.SIGTERM)
                await asyncio.wait_for(process.wait(), grace_s)
    finally:
        with suppress(ProcessLookupError):
            platforms.kill_process_tree(process.pid)
        await process.wait()


async def show_election(client: Client, options: Options) -> int:
    """Print the leader once, or after every change."""
    election = client.key_group(options["group"]).election(options["name"])
    if options["watch"]:
        async for leader in election.observe():
            _print_leader(leader, options)
        return 0

    leader = await election.leader()
    _print_leader(leader, options)
    return FAILED if leader is None else 0


def _print_leader(leader: Leader | None, options: Options) -> None:
    name = options["name"]
    if options["as_json"]:
        line = json.dumps({"election": name, "leader": msgspec.to_builtins(leader)}, ensure_ascii=False)
    elif leader is None:
        line = f"{name} has no leader"
    else:
        line = f"{name} is led by {leader.value or leader.candidate}, with the token {_format_token(leader.token)}"
        line = escape(line, multiline=True)  # also for a pipe
    echo(line, as_json=options["as_json"])


def _format_token(token: FencingToken) -> str:
    return f"{token.term}:{token.index}"
