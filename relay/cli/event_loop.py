"""Selects the event loop for high-throughput commands such as file transfers and tunnels."""

from __future__ import annotations

import asyncio


def fast_loop() -> asyncio.AbstractEventLoop:
    """Create a uvloop event loop if uvloop is installed, or else a standard one."""
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop
