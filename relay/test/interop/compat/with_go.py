"""Compatibility scenarios that use the original Go clients, where available. ``peers/five`` is built on demand."""

from __future__ import annotations

import asyncio
import tempfile
from typing import Final

from relay.test.interop.compat import with_due, with_fabrica
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import ListenerSpec, Stage, assert_equal, rows
from relay.test.support.paths import BENCH

NOT_TRIED: Final = {
    "due": "the modules of its transports (network/tcp, ws, kcp) were not available; its packer is used",
    "teleport": "the module github.com/andeya/erpc/v7 was not available",
    "cable": "the module github.com/sutext/cable was not available",
    "fabrica": "the modules of Fabrica Net and Janus were not looked up; kcp-go and smux are used",
    "majula": "the module github.com/SWYZJustin/Majula was not available",
}
"""Why there are no rows with their whole Go clients."""


async def _run(way: ListenerSpec, *flags: str) -> None:
    command = str(BENCH / ".build" / "five"), way.dialect, f"-peer={HOST}:{way.port}", *flags
    # due's packages write a log into the working directory.
    with tempfile.TemporaryDirectory() as folder:
        pipe = asyncio.subprocess.PIPE
        together = asyncio.subprocess.STDOUT
        process = await asyncio.create_subprocess_exec(*command, cwd=folder, stdout=pipe, stderr=together)
        try:
            output, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
    assert_equal(output.decode().splitlines()[-1:], ["ok"])


async def due(stage: Stage, way: ListenerSpec) -> None:
    """Go, due's packer: heartbeat, requests to relay's client."""
    await stage.provider("due.7")
    form = with_due.format_of(way)
    little = str(form.byte_order == "little").lower()
    await _run(
        way, f"-transport={way.transport}", f"-little={little}", f"-route={form.route_bytes}", f"-seq={form.seq_bytes}"
    )


async def fabrica(stage: Stage, way: ListenerSpec) -> None:
    """Go, kcp-go and smux: four streams log in and ask relay's client."""
    await stage.provider("fabrica.3.7")
    await _run(way)


ROWS: Final = [
    *rows([way for way in (*with_due.TRANSPORTS, *with_due.FORMATS) if "TLS" not in way.transport], due),
    *rows([way for way in with_fabrica.FABRICA if "smux" in way.transport], fabrica),
]
