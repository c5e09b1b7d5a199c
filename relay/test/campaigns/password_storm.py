"""Connects a fleet of MQTT devices with distinct passwords to a cold node, and then reconnects them all at once.

    python -m relay.test.campaigns.password_storm --devices 1000 [--json]

The passwords are hashed at the default cost, so preparing them takes about as long as the cold start. A device that is
not admitted tries again a second later. Meanwhile, further clients from the same address keep sending an outdated
password. The campaign passes if every device gets in, none of those clients does, and reconnecting takes at most 30 s.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import resource
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from relay.core.auth.passwords import SALT_BYTES, hash_password
from relay.test.support.fixtures.mqtt import connect
from relay.test.support.servers.node_process import NodeProcess, run_campaign

ACCEPTED: Final = b"\x20\x02\x00\x00"
ATTEMPT_S: Final = 30.0
RETRY_S: Final = 1.0
RECONNECT_S_MAX: Final = 30.0
COLD_S_PER_DEVICE_MAX: Final = 2.0
OUTDATED_CLIENTS: Final = 10


def user(number: int) -> dict[str, object]:
    """Return a device's entry in ``auth.static``."""
    stored = hash_password(f"password{number}", os.urandom(SALT_BYTES))
    return {"name": f"device{number}", "password_scrypt": stored.line(), "permissions": {}}


async def log_in(port: int, number: int, password: str, counts: Counter[str]) -> asyncio.StreamWriter:
    """Retry until the node admits the device, and return its open connection."""
    while True:
        counts["attempts"] += 1
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        reply = b""
        try:
            writer.write(connect(f"device{number}", user=f"device{number}", password=password.encode()))
            reply = await asyncio.wait_for(reader.readexactly(len(ACCEPTED)), ATTEMPT_S)
        except OSError, EOFError:  # this includes timeouts
            counts["unanswered"] += 1
        finally:
            if reply != ACCEPTED:
                writer.close()
        if reply == ACCEPTED:
            return writer
        await asyncio.sleep(RETRY_S)


async def storm(port: int, devices: int, limit_s: float) -> dict[str, Any]:
    """Connect all devices at once, disconnect them again, and return the figures."""
    counts: Counter[str] = Counter()
    started = time.monotonic()
    outdated = [asyncio.create_task(log_in(port, index, "outdated", Counter())) for index in range(OUTDATED_CLIENTS)]
    fleet = [asyncio.create_task(log_in(port, index, f"password{index}", counts)) for index in range(devices)]
    admitted, waiting = await asyncio.wait(fleet, timeout=limit_s)
    figures = {"admitted": len(admitted), "s": round(time.monotonic() - started, 1), **counts}
    figures["wrongly_admitted"] = sum(task.done() for task in outdated)
    for task in (*outdated, *waiting):
        task.cancel()
    for task in admitted:
        task.result().close()
    return figures


async def measure(port: int, devices: int) -> dict[str, Any]:
    """Run the cold start and the reconnect."""
    cold = await storm(port, devices, RECONNECT_S_MAX + devices * COLD_S_PER_DEVICE_MAX)
    warm = await storm(port, devices, RECONNECT_S_MAX)
    ok = all(result["admitted"] == devices and not result["wrongly_admitted"] for result in (cold, warm))
    figures = {f"cold_{name}": value for name, value in cold.items()}
    return {"devices": devices, **figures, **{f"reconnect_{name}": value for name, value in warm.items()}, "ok": ok}


def main() -> int:
    """Run the campaign and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--devices", type=int, default=1000)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        users = list(threads.map(user, range(options.devices)))
    node = NodeProcess({"auth": {"static": users}, "log": {"level": "warn"}})
    return run_campaign(node, lambda: asyncio.run(measure(node.stream, options.devices)), options.json)


if __name__ == "__main__":
    sys.exit(main())
