"""Implements ``relay expose`` and ``relay forward`` on the asyncio client."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

from relay.cli.client_run import Command, Options, connect_and_run, run_command
from relay.cli.event_loop import fast_loop
from relay.cli.exit_codes import show_error
from relay.cli.terminal import echo
from relay.cli.tunnels_plan import read_plan
from relay.cli.tunnels_report import Reporter
from relay.client.api import Client
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward, TunnelsFile, target_of
from relay.client.tunnels.tunnels import Tunnels
from relay.errors import Denied, Gone, NoReceiver, RelayError, Unsupported

HEARTBEAT_S: Final = 5.0
"""The heartbeat interval, which is short enough to detect a dead connection before the node closes the tunnels."""
POLL_S: Final = 0.1


def run_expose(options: Options) -> int:
    """Run ``relay expose`` and return its exit status. Raises ``ConfigError``."""
    return _run(read_plan(options), options)


def run_forward(user: str, name: str, options: Options) -> int:
    """Run ``relay forward`` and return its exit status. Raises ``ConfigError``."""
    return _run(TunnelsFile(forward=(Forward(listen=options["listen"], user=user, name=name),)), options)


def _run(plan: TunnelsFile, options: Options) -> int:
    options = options | {"heartbeat_s": HEARTBEAT_S}
    return run_command(partial(_serve, plan), options, endless=True, loop=fast_loop, connector=log_in_and_run)


async def log_in_and_run(command: Command, options: Options) -> int:
    """Like ``connect_and_run``, but take the tokens from ``--token-file`` if it is given."""
    if options.get("token_file"):
        from relay.cli.token_file import TokenFile

        token_file = TokenFile(options["token_file"])
        token_file.read()
        options = options | {"token": token_file}
    return await connect_and_run(command, options)


async def _serve(plan: TunnelsFile, client: Client, options: Options) -> int:
    reporter = Reporter(options["as_json"], options["quiet"])
    public = [exposure for exposure in plan.expose if not exposure.to]
    keeps_running = bool(plan.allow or plan.forward or len(public) < len(plan.expose))
    tunnels = Tunnels(client, plan.allow, reporter.on_tunnel_visit, reporter.change)

    def is_finished() -> bool:
        has_work = keeps_running or tunnels.tunnels or tunnels.streams
        return client.state == "closed" or not has_work

    async with AsyncExitStack() as stack:
        forwards = await stack.enter_async_context(Forwards(client, reporter.visit, reporter.path))
        if public or plan.allow:
            await stack.enter_async_context(tunnels)
        opened = [await tunnels.expose(exposure) for exposure in public]
        await _start_private_tunnels(plan, forwards, client.welcome.user, reporter)
        if plan.allow:
            reporter.allowed(plan.allow)

        try:
            await _warn_of_useless_offers(client, plan, options["as_json"])
            await wait_until(is_finished)
        except asyncio.CancelledError:
            await stop_gracefully(client, tunnels, forwards, options)
            return 0

    if client.state == "closed":
        errors = [await client.wait_closed()]
    else:
        errors = [tunnel.error for tunnel in opened if not isinstance(tunnel.error, Gone)]
    for error in errors:
        if error is not None:
            raise error
    return 0


async def _start_private_tunnels(plan: TunnelsFile, forwards: Forwards, user: str, reporter: Reporter) -> None:
    for exposure in plan.expose:
        if not exposure.to:
            continue
        name = forwards.offer(exposure)
        reporter.offered(exposure, name, user)

    for forward in plan.forward:
        await forwards.forward(forward)
        reporter.forwarding(forward)


async def _warn_of_useless_offers(client: Client, plan: TunnelsFile, as_json: bool) -> None:
    """Only warn, because the permission may yet be granted, and the other entries work without it."""
    for exposure in plan.expose:
        try:
            await check_offer(client, exposure)
        except RelayError as error:
            if client.state == "ready":  # A lost connection is reported by itself.
                show_error(error, as_json)


async def check_offer(client: Client, exposure: Exposure) -> None:
    """Raise ``Denied`` if this login keeps a user in ``exposure.to`` from the service, or another ``RelayError``."""
    target = target_of(exposure.target)
    if exposure.to and not client.welcome.user:
        raise Denied(f"nobody can forward to {target}, because this session has no user; log in, or give --user")
    denied = [user for user in exposure.to if not await _may_converse_with(client, user)]
    if denied:
        raise Denied(
            f"{', '.join(denied)} cannot forward to {target} until {client.welcome.user} has the permission `direct` "
            "for them; grant it in the node's configuration or in the token"
        )


async def _may_converse_with(client: Client, user: str) -> bool:
    """Find out with a request that needs the permission, since a client is not told which permissions it has."""
    try:
        if user == "**":
            await client.call("$turn.credentials")  # It needs the permission for at least one user.
        else:
            # No client has this device, so nobody is invited.
            await client.call("$direct.call", {"user": user, "device": secrets.token_hex(16)})
    except Denied:
        return False
    except NoReceiver, Unsupported:
        pass  # The node gives these answers only after it has checked the permission.
    return True


async def stop_gracefully(client: Client, tunnels: Tunnels, forwards: Forwards, options: Options) -> None:
    """Stop accepting connections, and wait for the open ones for as long as ``--drain`` says."""
    forwards.stop_accepting()
    with suppress(TimeoutError, RelayError):
        async with asyncio.timeout(options["timeout_s"] if client.state == "ready" else 0):
            for tunnel in list(tunnels.tunnels.values()):
                await tunnels.withdraw(tunnel)
    await _drain(lambda: tunnels.streams + forwards.streams, options["drain_s"])


async def _drain(count_streams: Callable[[], int], drain_s: float) -> None:
    await asyncio.sleep(POLL_S)  # Let streams in flight arrive, and the node close unused ones.
    if count_streams() and drain_s:
        echo(f"relay: {count_streams()} open; waiting up to {drain_s:g} s, Ctrl-C cuts them off", err=True)
        with suppress(TimeoutError):
            await asyncio.wait_for(wait_until(lambda: not count_streams()), drain_s)


async def wait_until(condition: Callable[[], bool]) -> None:
    """Poll until ``condition`` holds."""
    while not condition():  # noqa: ASYNC110 - the condition depends on state that has no events
        await asyncio.sleep(POLL_S)
