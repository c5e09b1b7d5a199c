"""Selects the event loop for high-throughput commands such as file transfers and tunnels."""

from __future__ import annotations

import asyncio

from relay.util.malloc_trim import tune_malloc


def fast_loop() -> asyncio.AbstractEventLoop:
    """Prepare the process for bulk transfers, and create an event loop: uvloop's, if that is installed."""
    tune_malloc()  # By default, large buffers go back to the kernel after each use.
    try:
        import uvloop
    except ImportError:
        return asyncio.new_event_loop()
    loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    return loop
