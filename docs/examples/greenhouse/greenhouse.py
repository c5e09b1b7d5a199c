"""A simulated greenhouse whose components share one channel over four protocols.

    python greenhouse.py          then open http://127.0.0.1:8081/

Starts relay, the sensor (MQTT) and a web server for the pages (WAMP and Centrifuge), and runs the service that opens
the windows. The first run installs the libraries with npm. Ctrl+C stops everything.
"""

import argparse
import asyncio
import http.server
import shutil
import subprocess
import sys
import threading
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from relay.client import connect

HERE = Path(__file__).parent
DEGREES_TO_OPEN = 4
"""The temperature range, centered on the target, over which the windows go from closed to fully open."""


async def keep_cool(url):
    """Adjust the windows to the temperature, and publish their position."""
    async with await connect(url, user="service", keep_trying=True) as client:
        wanted, window = 24, 0
        async for event in client.subscribe("greenhouse"):
            said = event.value
            wanted = said.get("wanted", wanted)
            if "temperature" in said:
                fitting = min(1, max(0, (said["temperature"] - wanted) / DEGREES_TO_OPEN + 0.5))
                if abs(fitting - window) >= 0.1:
                    window = round(fitting, 1)
                    await client.publish("greenhouse", {"from": "service", "window": window})


class Pages(http.server.SimpleHTTPRequestHandler):
    """Serves the files in this directory."""

    def log_message(self, *_):
        """Suppress the access log."""


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--page", type=int, default=8081, help="port of the pages")
    parser.add_argument("--web", type=int, default=8080, help="relay's port for browsers")
    parser.add_argument("--stream", type=int, default=8000, help="relay's port for programs")
    ports = parser.parse_args()
    for program in ("node", "npm"):
        if shutil.which(program) is None:
            sys.exit(f"greenhouse: {program} is needed; install Node.js 26 or newer")
    if not (HERE / "node_modules").exists():
        print("installing the libraries with npm …")
        subprocess.run(["npm", "install", "--no-audit", "--no-fund"], cwd=HERE, check=True)
    with ExitStack() as stack:
        pages = stack.enter_context(
            http.server.ThreadingHTTPServer(("127.0.0.1", ports.page), partial(Pages, directory=HERE))
        )
        threading.Thread(target=pages.serve_forever, daemon=True).start()
        relay = [sys.executable, "-m", "relay", "run", "--no-banner"]
        relay += [f"--port=web={ports.web}", f"--port=stream={ports.stream}"]
        for command in (relay, ["node", "sensor.mjs", f"mqtt://127.0.0.1:{ports.stream}"]):
            process = subprocess.Popen(command, cwd=HERE)
            stack.callback(process.wait)  # Popen's own context manager does not wait after Ctrl+C.
            stack.callback(process.terminate)
        print(f"open http://127.0.0.1:{ports.page}/" + (f"?port={ports.web}" if ports.web != 8080 else ""))
        asyncio.run(keep_cool(f"tcp://127.0.0.1:{ports.stream}"))


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        print()
