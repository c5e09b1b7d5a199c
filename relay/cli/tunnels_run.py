"""Implements ``relay expose`` and ``relay forward`` on the asyncio client."""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import msgspec

from relay.cli.client_run import Options, run_command
from relay.cli.event_loop import fast_loop
from relay.cli.output import show_result
from relay.cli.terminal import echo, is_terminal
from relay.client.api import Client
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward, TunnelsFile, describe_validation_error, target_of
from relay.client.tunnels.service import AccessRecord
from relay.client.tunnels.tunnels import Tunnel, Tunnels
from relay.errors import ConfigError, Gone, RelayError

HEARTBEAT_S: Final = 5.0
"""The heartbeat interval, which is short enough to detect a dead connection before the node closes the tunnels."""
POLL_S: Final = 0.1


def run_expose(options: Options) -> int:
    """Run ``relay expose`` and return its exit status. Raises ``ConfigError``."""
    plan = _read_tunnels_file(options["file"]) if options["file"] else TunnelsFile()
    settings = {name: options[name] for name in Exposure.__struct_fields__ if options.get(name)}
    try:
        exposures = (msgspec.convert(settings, Exposure),) if options["kind"] else ()
    except msgspec.ValidationError as error:
        raise describe_validation_error(error, settings) from None

    plan = msgspec.structs.replace(plan, expose=(*plan.expose, *exposures), allow=(*plan.allow, *options["targets"]))
    return _run(plan, options)


def run_forward(user: str, name: str, options: Options) -> int:
    """Run ``relay forward`` and return its exit status. Raises ``ConfigError``."""
    return _run(TunnelsFile(forward=(Forward(listen=options["listen"], user=user, name=name),)), options)


def _read_tunnels_file(path: str) -> TunnelsFile:
    from relay.config.loader.file_notes import yaml_file_notes
    from relay.config.loader.parsers import read_file

    for note in yaml_file_notes(path):
        echo(f"relay: {path}: {note}", err=True)
    try:
        return msgspec.convert(read_file(path, settings=TunnelsFile)[0], TunnelsFile)
    except msgspec.ValidationError as error:
        raise ConfigError(f"{path}: {error}") from None


def _run(plan: TunnelsFile, options: Options) -> int:
    for exposure in plan.expose:
        exposure.wanted()  # This raises ConfigError for invalid options, before a connection is opened.
    return run_command(partial(_serve, plan), options | {"heartbeat_s": HEARTBEAT_S}, endless=True, loop=fast_loop)


async def _serve(plan: TunnelsFile, client: Client, options: Options) -> int:
    reporter = _Reporter(options["as_json"], options["quiet"])
    public = [exposure for exposure in plan.expose if not exposure.to]
    keeps_running = bool(plan.allow or plan.forward or len(public) < len(plan.expose))
    on_visit = None if options["quiet"] else lambda tunnel, visit: reporter.visit(tunnel.wanted.name, visit)
    tunnels = Tunnels(client, plan.allow, on_visit, reporter.change)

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
            reporter.emit({"event": "waiting"}, f"operators may open tunnels to {', '.join(map(str, plan.allow))}")

        try:
            await _wait_until(is_finished)
        except asyncio.CancelledError:
            forwards.stop_accepting()
            with suppress(TimeoutError, RelayError):
                async with asyncio.timeout(options["timeout_s"] if client.state == "ready" else 0):
                    for tunnel in list(tunnels.tunnels.values()):
                        await tunnels.withdraw(tunnel)
            await _drain(lambda: tunnels.streams + forwards.streams, options["drain_s"])
            return 0

    if client.state == "closed":
        errors = [await client.wait_closed()]
    else:
        errors = [tunnel.error for tunnel in opened if not isinstance(tunnel.error, Gone)]
    for error in errors:
        if error is not None:
            raise error
    return 0


async def _start_private_tunnels(plan: TunnelsFile, forwards: Forwards, user: str, reporter: _Reporter) -> None:
    for exposure in plan.expose:
        if not exposure.to:
            continue
        name = forwards.offer(exposure)
        hint = f"{target_of(exposure.target)} is for {', '.join(exposure.to)}: relay forward PORT {user}:{name}"
        reporter.emit({"event": "offered", "name": name, "to": exposure.to}, hint)

    for forward in plan.forward:
        await forwards.forward(forward)
        listen = str(target_of(forward.listen))
        service = f"{forward.user}:{forward.name}"
        reporter.emit({"event": "forwarding", "listen": listen, "service": service}, f"{listen} -> {service}")


async def _drain(count_streams: Callable[[], int], drain_s: float) -> None:
    await asyncio.sleep(POLL_S)  # Let streams in flight arrive, and the node close unused ones.
    if count_streams() and drain_s:
        echo(f"relay: {count_streams()} open; waiting up to {drain_s:g} s, Ctrl-C cuts them off", err=True)
        with suppress(TimeoutError):
            await asyncio.wait_for(_wait_until(lambda: not count_streams()), drain_s)


async def _wait_until(condition: Callable[[], bool]) -> None:
    while not condition():  # noqa: ASYNC110 - the condition depends on state that has no events
        await asyncio.sleep(POLL_S)


class _Reporter:
    """Prints tunnel events. Write errors are ignored, so that a closed pipe does not end the tunnels."""

    def __init__(self, as_json: bool, quiet: bool) -> None:
        self._as_json = as_json
        self._quiet = quiet
        self._should_show_qr_code = not (as_json or quiet) and is_terminal()

    def emit(self, fields: dict[str, object], line: str) -> None:
        with suppress(BrokenPipeError, RelayError):
            show_result(self._as_json, fields, line)

    def change(self, tunnel: Tunnel) -> None:
        target = tunnel.service.target
        fields = {"name": tunnel.wanted.name, "url": tunnel.url, "target": str(target)}
        if tunnel.closed.is_set():
            reason = str(tunnel.error or "")
            suffix = f": {reason}" if reason else ""
            self.emit({"event": "closed", **fields, "why": reason}, f"{tunnel.url} is closed{suffix}")
        elif not tunnel.told_healthy:
            self.emit({"event": "down", **fields}, f"{target} does not answer; {tunnel.url} sends it no traffic")
        else:
            self.emit({"event": "open", **fields}, f"{tunnel.url} -> {target}")
            if self._should_show_qr_code and tunnel.wanted.kind == "http":
                import segno

                self._should_show_qr_code = False
                picture = io.StringIO()
                segno.make_qr(tunnel.url, error="L").terminal(picture, compact=True, border=2)
                echo(picture.getvalue(), end="", multiline=True)

    def path(self, forward: Forward, path: str) -> None:
        route = "directly" if path == "direct" else "through the node"
        self.emit({"event": "path", "user": forward.user, "path": path}, f"to {forward.user} {route}")

    def visit(self, name: str, visit: AccessRecord) -> None:
        if self._quiet:
            return
        outcome = visit.error or "connected"
        if visit.what:
            outcome = f"{visit.status}  {visit.seconds * 1000:5.0f} ms  {visit.what}"
        fields = {"event": "visit", "name": name, **visit._asdict()}
        self.emit(fields, f"{time.strftime('%H:%M:%S')}  {visit.visitor:<15}  {outcome}")
