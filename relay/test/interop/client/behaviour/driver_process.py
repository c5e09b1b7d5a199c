"""Builds and runs the driver of one client."""

import asyncio
import functools
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from relay.test.support.go_module import with_module_path
from relay.test.support.installing import scratch_directory
from relay.test.support.paths import PACKAGE
from relay.test.support.requirements import require

HERE = Path(__file__).resolve().parent
CURRENT_SOURCES = PACKAGE.parent
EVENT_LOOPS = {"python": "asyncio", "asyncio": "asyncio", "twisted": "twisted"}


@functools.cache
def driver_command(language, sources):
    """Return the command that drives a client from a tree of ``sources``. Skips the test if a toolchain is missing."""
    if language in EVENT_LOOPS:
        return [sys.executable, "-P", HERE / "driver.py", EVENT_LOOPS[language]]
    if language == "javascript":
        modules = (sources / "relay" / "client" / "browser").as_uri()
        return [require("node"), HERE / "driver.mjs", modules]

    return [build_go_program("driver.go", sources)]


@functools.cache
def build_go_program(name, sources):
    """Build one of this package's Go files with the client from a tree of ``sources``, and return the program."""
    go = require("go", "checkout")
    source = Path(tempfile.mkdtemp(dir=scratch_directory())) / name
    program = source.with_name(f"go-{source.stem}")
    source.write_text(with_module_path((HERE / name).read_text("utf-8"), sources), "utf-8")
    build = [go, "build", "-o", program, source]
    subprocess.run(build, cwd=sources / "clients" / "go", env={**os.environ, "GOWORK": "off"}, check=True, timeout=600)
    return program


class DriverProcess:
    """A driver, which runs during an ``async with`` block.

    Attributes:
        receivers: The function that gets the output lines of each application, by its name.
        unhandled: The exceptions and rejections that have reached the driver's event loop.
    """

    def __init__(self, language, sources=CURRENT_SOURCES):
        self.language = language
        self.receivers = {}
        self.unhandled = []
        self._command = driver_command(language, sources)
        self._environment = {**os.environ, "PYTHONPATH": str(sources)}
        self._log_file = Path(tempfile.mkdtemp(dir=scratch_directory())) / "driver.log"

    @property
    def log(self):
        """The end of the driver's standard error."""
        return self._log_file.read_text()[-2000:]

    async def __aenter__(self):
        with self._log_file.open("w") as log:
            self._process = await asyncio.create_subprocess_exec(
                *self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=self._environment
            )
        self._reader = asyncio.create_task(self._read())
        return self

    async def __aexit__(self, *_):
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()
        await self._reader

    def send(self, **command):
        self._process.stdin.write(json.dumps(command).encode() + b"\n")

    async def finish(self, timeout_s):
        """End the driver's input, and return its exit status, or None if it keeps running."""
        self._process.stdin.close()
        try:
            return await asyncio.wait_for(self._process.wait(), timeout_s)
        except TimeoutError:
            return None

    async def _read(self):
        async for text in self._process.stdout:
            line = json.loads(text)
            if "unhandled" in line:
                self.unhandled.append(line["unhandled"])
            else:
                self.receivers[line.pop("app")](line)
