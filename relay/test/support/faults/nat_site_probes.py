"""Uses each service of ``nat_sites`` from the office, and measures how long it takes to work again."""

import asyncio
import base64
import contextlib
import os
import secrets
import socket
import subprocess
import time
from collections import defaultdict
from functools import partial

from relay.client import connect
from relay.client.files.sending import send
from relay.client.options import ClientOptions, SecureChannel
from relay.errors import RelayError
from relay.node.key_files import read_identity
from relay.test.support.faults.nat_sites import SSH_GREETING

ATTEMPT_S = 30.0
INTERVAL_S = 1.0
CONFIRMATIONS = 2
"""How many more attempts must succeed in a row, so that a service that works only by chance does not pass."""


class WrongAnswer(Exception):
    """A service has answered, but not as it should."""


def expect(actual, expected):
    if actual != expected:
        raise WrongAnswer(repr(actual)[:200])


class Probes:
    """The probes of one set-up. ``errors`` has the latest failure of each."""

    def __init__(self, sites):
        self.errors = {}
        self._sites = sites
        self._login_locks = defaultdict(asyncio.Lock)
        self._node = sites.lab.address
        self._office = sites.directory / "office"
        password = sites.variables["home"]["SITE_PASSWORD"]
        self._probes = {
            "public ssh": partial(self._ssh, self._node, 20022),
            "forwarded ssh": partial(self._ssh, "127.0.0.1", 2222),
            "http": partial(self._http, "home", password, b"204"),
            "password prompt": partial(self._http, "home", "", b"401"),
            "office's http": partial(self._http, "office", "", b"204"),
            "udp": partial(self._udp, 20015),
            "file": self._send_file,
            "conversation": self._converse,
        }

    def measure(self, limit_s, names=()):
        """Return the seconds until each service works, or infinity if that takes longer than ``limit_s``."""
        futures = {name: self._sites.office.begin(self._time(name, limit_s)) for name in names or self._probes}
        return {name: future.result() for name, future in futures.items()}

    def works(self, name):
        """Use a service once, and return whether it worked."""
        return self._sites.office.run(self._attempt(name))

    async def _time(self, name, limit_s):
        began = time.monotonic()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(limit_s):
                while True:
                    await self._wait_for_success(name)
                    seconds = time.monotonic() - began
                    confirmations = [await self._attempt(name) for _ in range(CONFIRMATIONS)]
                    if all(confirmations):
                        return seconds
        return float("inf")

    async def _wait_for_success(self, name):
        """Start an attempt every second, so that one that hangs does not delay the measurement."""
        succeeded = asyncio.Event()

        async def attempt():
            if await self._attempt(name):
                succeeded.set()

        async with asyncio.TaskGroup() as group:
            attempts = []
            while not succeeded.is_set():
                attempts.append(group.create_task(attempt()))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(INTERVAL_S):
                        await succeeded.wait()
            for task in attempts:
                task.cancel()

    async def _attempt(self, name):
        try:
            async with asyncio.timeout(ATTEMPT_S):
                await self._probes[name]()
        except (OSError, RelayError, WrongAnswer) as error:
            self.errors[name] = repr(error)
            return False
        return True

    async def _ssh(self, host, port):
        """Wait for sshd's greeting, and then log in. Logins take turns, because a pile of them starves a slow host."""
        reader, writer = await asyncio.open_connection(host, port)
        with contextlib.closing(writer):
            expect((await reader.readline())[:4], b"SSH-")
        async with self._login_locks[port]:
            await self._log_in(host, port)

    async def _log_in(self, host, port):
        argv = ["ssh", "-nT", "-F", os.devnull, "-i", "ssh_key", "-p", str(port)]
        argv += ["-oBatchMode=yes", "-oIdentityAgent=none", "-oUserKnownHostsFile=known_hosts", host, "true"]
        # asyncio's own subprocesses need a child watcher, which not every event loop policy has in a thread.
        start = partial(subprocess.Popen, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        with start(argv, cwd=self._office) as process:
            try:
                while process.poll() is None:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            finally:
                process.kill()
            if SSH_GREETING not in process.stdout.read():
                raise WrongAnswer(process.stderr.read())

    async def _http(self, name, password, status):
        lines = ["GET / HTTP/1.1", f"Host: {name}.example.org"]
        if password:
            lines.append("Authorization: Basic " + base64.b64encode(f":{password}".encode()).decode())
        reader, writer = await asyncio.open_connection(self._node, 80)
        with contextlib.closing(writer):
            writer.write("\r\n".join([*lines, "", ""]).encode())
            status_line = await reader.readline()
        expect(status_line.split()[1:2], [status])

    async def _udp(self, port):
        with socket.socket(type=socket.SOCK_DGRAM) as connection:
            connection.setblocking(False)
            connection.connect((self._node, port))
            connection.send(b"ping")
            expect(await asyncio.get_running_loop().sock_recv(connection, 100), b"ping")

    async def _connect(self):
        secure = SecureChannel(private=read_identity(self._office / "machine.key"))
        options = ClientOptions(secure=secure, close_timeout_s=0.1)
        return await connect(self._sites.variables["office"]["RELAY_URL"], options=options)

    async def _send_file(self):
        content = os.urandom(50_000)
        file = self._office / secrets.token_hex(8)
        file.write_bytes(content)
        async with await self._connect() as client:
            await send(client, file, "home")
        expect((self._sites.directory / "home/incoming" / file.name).read_bytes(), content)

    async def _converse(self):
        async with await self._connect() as client, await client.direct("home") as direct:
            expect((await direct.call("ready?")).value, True)
