"""Implements ``relay raft lock`` and ``relay raft election`` with the client's locks and elections.

On a terminating signal such as SIGHUP, the lock's command is ended as for Ctrl-C, the lock is released, and this
process then dies of that signal. Children that outlive the command are killed at once, as is the command itself on
Windows. After SIGKILL, a helper process ends the command. That helper needs POSIX process groups, so Windows has none.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from subprocess import DEVNULL, PIPE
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
_GUARD_PROGRAM: Final = """
import contextlib, os, signal, sys, time
group = sys.stdin.read()  # This returns when the lock's holder has died.
if group:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(int(group), signal.SIGTERM)
        time.sleep(float(sys.argv[1]))
        os.killpg(int(group), signal.SIGKILL)
"""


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
    loss_grace_s = ttl_s * MARGIN / 2  # After a loss, only the margin is left until another process can have the lock.
    with _start_guard(loss_grace_s) as guard_group:
        try:
            # In a session of its own, the command can be ended together with its children.
            process = await asyncio.create_subprocess_exec(*command, env=environment, start_new_session=True)
        except OSError as error:
            echo(f"relay: cannot run {command[0]}: {error.strerror}", err=True)
            return COMMAND_NOT_STARTED

        try:
            guard_group(process.pid)
            status = await process.wait()
        except asyncio.CancelledError, BrokenPipeError:
            await _end_process(process, STOP_S if lock.held else loss_grace_s)
            raise
    return status if status >= 0 else SIGNAL_STATUS_BASE - status


@contextmanager
def _start_guard(grace_s: float) -> Iterator[Callable[[int], object]]:
    """Start a process that ends the command if this one is killed. Yield a function that takes the command's PID."""
    if not platforms.IS_POSIX:
        yield lambda pid: None
        return

    arguments = [sys.executable, "-I", "-S", "-c", _GUARD_PROGRAM, str(grace_s)]
    # With a session of its own, it survives a signal to this process's whole group.
    with subprocess.Popen(arguments, stdin=PIPE, stdout=DEVNULL, bufsize=0, start_new_session=True) as guard:
        pipe = guard.stdin
        assert pipe is not None
        try:
            yield lambda pid: pipe.write(b"%d" % pid)
        finally:
            guard.kill()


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
