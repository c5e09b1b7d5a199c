"""Implements ``relay expose --forever``, which keeps a machine's tunnels, forwards and file receiving running.

There are three levels of recovery. The client reconnects and reopens its tunnels by itself. Each entry has a task that
starts it again after a failure. And when the client closes for good, as it does when its login is refused, a new client
starts all entries again.

No error counts as permanent here, because an operator can mend a permission or a key on the node at any time, but may
have no other way to reach this machine.

The local ports of forwards open only after the first login, and stay open while their peer is offline.
"""

from __future__ import annotations

import asyncio
import os
import random
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from relay.cli.client_run import Command, Options, run_command
from relay.cli.event_loop import fast_loop
from relay.cli.files_run import Inbox, fetch_stored_files
from relay.cli.tunnels_plan import describe_exposure, read_plan
from relay.cli.tunnels_report import StateReporter
from relay.cli.tunnels_run import POLL_S, check_offer, log_in_and_run, stop_gracefully, wait_until
from relay.client.api import Client
from relay.client.files.receiving import Incoming, Received, Receiver
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward, Receiving, TunnelsFile, target_of
from relay.client.tunnels.service import reason_of
from relay.client.tunnels.tunnels import Tunnel, Tunnels
from relay.errors import ConfigError, ConnectionClosed, RelayError, Unavailable
from relay.util.backoff import equal_jitter
from relay.wire.pinned_errors import is_tunnel_taken_over

HEARTBEAT_S: Final = 3.0
"""The client notices within 2.5 of these intervals that its NAT has silently dropped the connection."""
BACKOFF_S_MAX: Final = 2.0
"""A change of address can cost a whole connection timeout, so little time may be lost after that."""
RETRY_S: Final = 3.0
TAKEN_OVER_RETRY_S: Final = 60.0
"""How long another client may keep a name that it has taken over, so that the two do not swap it all the time."""


def run_forever(options: Options) -> int:
    """Run the command until a signal stops it, and return its exit status. Raises ``ConfigError``."""
    plan = read_plan(options)
    reporter = StateReporter(options["as_json"], options["quiet"])
    granted: dict[str, Exposure] = {}

    async def serve(client: Client, options: Options) -> int:
        await Entries(client, options, reporter, granted).run(plan)
        return 0

    options = options | {
        "heartbeat_s": HEARTBEAT_S,
        "backoff_s_max": BACKOFF_S_MAX,
        "on_state": reporter.connection_changed,
        "on_notice": reporter.notice,
    }
    return run_command(serve, options, endless=True, loop=fast_loop, connector=partial(_keep_logged_in, reporter))


async def _keep_logged_in(reporter: StateReporter, command: Command, options: Options) -> int:
    task = asyncio.current_task()
    assert task is not None
    is_first_attempt = True
    while True:
        try:
            return await log_in_and_run(command, options)
        except RelayError as error:
            if is_first_attempt and isinstance(error, ConfigError):
                raise  # An option is invalid, such as the URL.
            if task.cancelling():
                raise  # The command was already stopping.
            reporter.client_ended(error)
        is_first_attempt = False
        await asyncio.sleep(equal_jitter(RETRY_S, random.random()))


class Entries:
    """Runs the entries of a tunnels file on one client, each independently of the others.

    Args:
        granted: The tunnels' settings with the names and ports that the node has chosen, by entry. It outlives the
            client, so that a new login does not change the public addresses.
    """

    def __init__(self, client: Client, options: Options, reporter: StateReporter, granted: dict[str, Exposure]) -> None:
        self._client = client
        self._options = options
        self._reporter = reporter
        self._granted = granted
        self._requested: dict[str, Exposure] = {}
        self._tasks = asyncio.TaskGroup()
        self._stack = AsyncExitStack()

    async def run(self, plan: TunnelsFile) -> None:
        """Run until cancelled, and then stop gracefully. Raises ``RelayError`` when the client closes."""
        client = self._client
        reporter = self._reporter
        tunnels = Tunnels(client, plan.allow, reporter.on_tunnel_visit, self._tunnel_changed)
        async with Forwards(client, reporter.visit, reporter.path) as forwards, self._stack:
            entries = asyncio.create_task(self._run_entries(plan, tunnels, forwards))
            try:
                await wait_until(lambda: client.state == "closed" or entries.done())
            except asyncio.CancelledError:
                await _cancel(entries)  # First, or they would reopen the tunnels.
                await stop_gracefully(client, tunnels, forwards, self._options)
                return
            await _cancel(entries)
        raise await client.wait_closed() or ConnectionClosed("the client is closed")

    async def _run_entries(self, plan: TunnelsFile, tunnels: Tunnels, forwards: Forwards) -> None:
        async with self._tasks:
            if plan.allow or any(not exposure.to for exposure in plan.expose):
                self._start("public tunnels", partial(self._start_tunnels, tunnels, plan))
            for exposure in plan.expose:
                if exposure.to:
                    name = forwards.offer(exposure)
                    self._start(describe_exposure(exposure), partial(self._confirm_offer, exposure, name))
            for forward in plan.forward:
                self._start(f"forward {target_of(forward.listen)}", partial(self._listen, forwards, forward))
            if plan.receive is not None:
                self._start("receive", partial(self._start_receiving, plan.receive))
            await self._client.wait_closed()

    def _start(self, entry: str, attempt: Callable[[str], Awaitable[None]]) -> None:
        self._tasks.create_task(self._retry(entry, attempt))

    async def _retry(self, entry: str, attempt: Callable[[str], Awaitable[None]]) -> None:
        """Call ``attempt`` with the entry's name until it returns without a ``RelayError``."""
        while True:
            try:
                await attempt(entry)
            except RelayError as error:
                self._report_failure(entry, error)
                delay_s = TAKEN_OVER_RETRY_S if is_tunnel_taken_over(error) else RETRY_S
            else:
                return
            await asyncio.sleep(delay_s)

    def _report_failure(self, entry: str, error: RelayError) -> None:
        if self._client.state == "ready":  # Otherwise, the lost connection has been reported, and explains it.
            self._reporter.failed(entry, error)

    # --- public tunnels ---------------------------------------------------------------------------------------------

    async def _start_tunnels(self, tunnels: Tunnels, plan: TunnelsFile, entry: str) -> None:
        await self._stack.enter_async_context(tunnels)
        if plan.allow:
            self._reporter.allowed(plan.allow)
        for exposure in plan.expose:
            if not exposure.to:
                self._start(describe_exposure(exposure), partial(self._run_tunnel, tunnels, exposure))

    async def _run_tunnel(self, tunnels: Tunnels, exposure: Exposure, entry: str) -> None:
        self._requested[entry] = self._granted.get(entry, exposure)
        try:
            tunnel = await tunnels.expose(self._requested[entry])
        except RelayError:
            if self._client.state == "ready":
                self._granted.pop(entry, None)  # Somebody else may have that port by now.
            raise
        self._granted[entry] = msgspec.structs.replace(exposure, name=tunnel.wanted.name, port=tunnel.wanted.port)

        # This polls because no callback reports a tunnel that the client is failing to reopen.
        while not tunnel.closed.is_set():
            if tunnel.error is not None:
                self._report_failure(entry, tunnel.error)
            elif self._reporter.update(entry, (tunnel.url, tunnel.told_healthy)):
                self._reporter.change(tunnel)
            await asyncio.sleep(POLL_S)
        raise tunnel.error or Unavailable("the tunnel has closed")

    def _tunnel_changed(self, tunnel: Tunnel) -> None:
        is_opened_by_operator = tunnel.service.exposure not in self._requested.values()
        if is_opened_by_operator:
            self._reporter.change(tunnel)

    # --- private tunnels --------------------------------------------------------------------------------------------

    async def _confirm_offer(self, exposure: Exposure, name: str, entry: str) -> None:
        await check_offer(self._client, exposure)
        self._reporter.offered(exposure, name, self._client.welcome.user)

    async def _listen(self, forwards: Forwards, forward: Forward, entry: str) -> None:
        def report(error: RelayError | None) -> None:
            if error is not None:
                self._reporter.failed(entry, error)
            elif self._reporter.update(entry, "forwarding"):
                self._reporter.forwarding(forward)

        await forwards.listen(forward, report)

    # --- files ------------------------------------------------------------------------------------------------------

    async def _start_receiving(self, receiving: Receiving, entry: str) -> None:
        client = self._client
        inbox = Inbox(self._options | {"users": receiving.senders, "size_max": receiving.size_max, "count": None})

        async def accept(incoming: Incoming) -> bool:
            is_accepted = await inbox.accept(incoming)
            if not is_accepted:
                self._reporter.declined(receiving, incoming.user)
            return is_accepted

        receiver = Receiver(client, Path(receiving.directory), accept, partial(_report_received, inbox))
        await asyncio.to_thread(_prepare_directory, Path(receiving.directory))
        await self._stack.enter_async_context(receiver)
        self._start(entry, partial(self._watch_directory, receiving))
        self._start("stored files", lambda _: fetch_stored_files(client, receiver, inbox, self._options["as_json"]))

    async def _watch_directory(self, receiving: Receiving, entry: str) -> None:
        while True:
            await asyncio.to_thread(_prepare_directory, Path(receiving.directory))
            if self._reporter.update(entry, "receiving"):
                self._reporter.receiving(receiving)
            await asyncio.sleep(RETRY_S)


def _report_received(inbox: Inbox, received: Received) -> None:
    with suppress(OSError, RelayError):  # As in ``Reporter``, output that cannot be written must end nothing.
        inbox.received(received)


def _prepare_directory(directory: Path) -> None:
    """Create the directory, but not its parents, which may be on a disk that is not mounted yet."""
    try:
        directory.mkdir(exist_ok=True)
    except OSError as error:
        raise Unavailable(f"cannot create {directory}: {reason_of(error)}") from None
    if not os.access(directory, os.W_OK):
        raise Unavailable(f"cannot write to {directory}; check its owner and mode")


async def _cancel(task: asyncio.Task[None]) -> None:
    """Cancel ``task`` and wait for it. If it has failed instead, raise its exception."""
    task.cancel()
    await asyncio.wait([task])
    if not task.cancelled():
        task.result()
