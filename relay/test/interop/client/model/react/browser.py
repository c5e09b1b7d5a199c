"""Builds the model's page, and runs it in one Chromium for all sequences."""

import asyncio
import contextlib
import json
import mimetypes
import os
import shutil
import subprocess
import tempfile
from http import HTTPStatus
from pathlib import Path

from websockets.asyncio.server import broadcast, serve

from relay.test.support.installing import scratch_directory
from relay.test.support.requirements import require
from relay.test.support.servers import npm
from relay.test.support.servers.browsers import Tab

PACKAGES = npm.REACT | npm.TYPESCRIPT | npm.VITE
"""Those of the tutorial, so that one installation serves both."""
START_S = 300


def build_page(sources):
    """Bundle the page with the client in ``sources`` and React's development build. Return the files by URL path."""
    project = Path(tempfile.mkdtemp(dir=scratch_directory()))
    modules = project / "node_modules"
    shutil.copytree(sources / "relay" / "client" / "browser", modules / "relay-messaging")
    for package in npm.packages(PACKAGES).resolve().iterdir():
        (modules / package.name).symlink_to(package)
    shutil.copy(Path(__file__).with_name("page.mjs"), project)
    (project / "index.html").write_text('<script type="module" src="page.mjs"></script>')

    vite = [require("node"), modules / ".bin" / "vite"]
    command = [*vite, "build", "--minify=false", "--assetsDir=.", "--logLevel=error"]
    subprocess.run(command, cwd=project, env={**os.environ, "NODE_ENV": "development"}, check=True, timeout=START_S)
    return {f"/{file.name}": file.read_text("utf-8") for file in (project / "dist").iterdir()}


class BrowserDriver:
    """Stands in for a ``DriverProcess``. It serves the page, and exchanges lines with it over a WebSocket.

    Attributes:
        origin: The origin of the page, which the nodes must allow.
    """

    language = "javascript"

    def __init__(self, sources):
        self.receivers = {}
        self.unhandled = []
        self._files = build_page(sources)
        self._connected = asyncio.Event()

    async def __aenter__(self):
        async with contextlib.AsyncExitStack() as stack:
            server = serve(self._read, "127.0.0.1", 0, process_request=self._serve_file, ping_interval=None)
            [socket] = (await stack.enter_async_context(server)).sockets
            self.origin = f"http://127.0.0.1:{socket.getsockname()[1]}"
            tab = await asyncio.to_thread(Tab)
            stack.push_async_callback(asyncio.to_thread, tab.close)
            await asyncio.to_thread(tab.driver.get, f"{self.origin}/index.html")
            await asyncio.wait_for(self._connected.wait(), START_S)
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    def send(self, **command):
        broadcast([self._connection], json.dumps(command))  # Unlike ``send``, this needs no ``await``.

    async def finish(self, timeout_s):
        """Read the page's remaining lines, and return 0, as a process that ends well does."""
        await asyncio.wait_for(self._connection.close(), timeout_s)
        return 0

    def _serve_file(self, connection, request):
        if request.path == "/control":
            return None
        if request.path not in self._files:
            return connection.respond(HTTPStatus.NOT_FOUND, "")
        response = connection.respond(HTTPStatus.OK, self._files[request.path])
        del response.headers["Content-Type"]
        response.headers["Content-Type"], _ = mimetypes.guess_type(request.path)
        return response

    async def _read(self, connection):
        self._connection = connection
        self._connected.set()
        async for text in connection:
            line = json.loads(text)
            if "unhandled" in line:
                self.unhandled.append(line["unhandled"])
            else:
                self.receivers[line.pop("app")](line)
