"""Simulates macOS and Windows, by removing the parts of the standard library that they lack."""

import errno
import fcntl
import mmap
import os
import subprocess
import sys
import time
from pathlib import Path

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.utils import getProcessOutputAndValue
from twisted.trial.unittest import SynchronousTestCase, TestCase

from relay.bench import server
from relay.store.filesystem import OsFileSystem
from relay.test.support.servers.client_node import ClientNode
from relay.util import platforms, process_limits

F_FULLFSYNC = 51
WINDOWS = """
import asyncio, os, select, signal, sys
sys.modules.update(dict.fromkeys(["fcntl", "termios", "resource", "pwd", "grp", "uvloop"]))
del os.pread, os.pwrite, os.killpg, os.O_NOFOLLOW, os.O_NONBLOCK, os.O_DIRECTORY, os.fdatasync
del select.poll, signal.SIGKILL, signal.SIGHUP, asyncio.SelectorEventLoop.add_signal_handler
"""
RUN_COMMAND = "from relay.cli.main import main; main()"
TRANSFER_FILE = """
from pathlib import Path
from relay.client.aio import connect
from relay.client.files.receiving import Receiver
from relay.client.files.sending import send

async def transfer(url, path, directory):
    async with await connect(url, user="ann") as ann, await connect(url, user="bob") as bob:
        async with Receiver(bob, Path(directory), lambda file: True, print):
            await send(ann, Path(path), "bob")

asyncio.run(transfer(*sys.argv[1:]))
"""
CANCEL_PROMPTS = """
from contextlib import suppress
from relay.util.platforms import read_terminal_line

async def cancel_prompt():
    with suppress(TimeoutError):
        await asyncio.wait_for(read_terminal_line(), 0.01)

async def prompt():
    terminal, keyboard = os.pipe()
    os.dup2(terminal, 0)
    await cancel_prompt()
    os.write(keyboard, b"yes")
    print(await asyncio.wait_for(read_terminal_line(), 30))
    await cancel_prompt()

asyncio.run(prompt())
"""


class MacOsTests(SynchronousTestCase):
    def setUp(self):
        for name in ("fdatasync", "posix_fallocate"):
            self.addCleanup(setattr, os, name, getattr(os, name))
            delattr(os, name)
        fcntl.F_FULLFSYNC = F_FULLFSYNC
        self.addCleanup(delattr, fcntl, "F_FULLFSYNC")

        self.syncs = []
        self.full_sync_errno = 0
        self.patch(fcntl, "fcntl", self.control_file)
        self.patch(os, "fsync", lambda descriptor: self.syncs.append("fsync"))
        self.file = OsFileSystem().create(self.mktemp())
        self.addCleanup(self.file.close)

    def control_file(self, descriptor, operation):
        if self.full_sync_errno:
            raise OSError(self.full_sync_errno, os.strerror(self.full_sync_errno))
        self.syncs.append(operation)

    def test_log_segment_is_flushed_to_the_drive(self):
        self.file.zero_fill(100)
        self.file.sync_data()
        self.assertEqual(self.file.read(0, 200), bytes(100))
        self.assertEqual(self.syncs, [F_FULLFSYNC])

    def test_network_file_system_gets_a_plain_sync(self):
        self.full_sync_errno = errno.ENOTSUP
        self.file.sync_data()
        self.assertEqual(self.syncs, ["fsync"])

    def test_disk_error_is_not_hidden_by_a_second_sync(self):
        self.full_sync_errno = errno.EIO
        self.assertRaises(OSError, self.file.sync_data)


class MacOsProcessTests(SynchronousTestCase):
    def setUp(self):
        self.patch(platforms, "HAS_PROCFS", False)
        self.patch(process_limits, "HAS_PROCFS", False)

    def test_memory_falls_after_a_peak(self):
        size = 32 << 20
        with mmap.mmap(-1, size, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE):
            peak = process_limits.resident_bytes()
        self.assertLess(process_limits.resident_bytes(), peak - size / 2)

    def test_benchmark_reads_cpu_time_without_the_clocks_of_linux(self):
        self.patch(time, "clock_gettime", None)
        user_s = os.times().user
        self.assertGreaterEqual(server.cpu_s(os.getpid()), user_s)

    def test_benchmark_notices_a_process_that_has_ended(self):
        with subprocess.Popen(["true"]) as process:
            pass
        self.assertRaises(OSError, server.cpu_s, process.pid)


class WindowsTests(TestCase):
    def setUp(self):
        self.directory = Path(self.mktemp())
        self.directory.mkdir()
        self.node = ClientNode(reactor, str(self.directory))
        self.addCleanup(lambda: Deferred.fromCoroutine(self.node.stop()))
        return Deferred.fromCoroutine(self.node.start())

    async def run_python(self, code, *arguments, status=0):
        environment = {**os.environ, "RELAY_URL": self.node.url("tcp")}
        argv = ["-c", WINDOWS + code, *map(str, arguments)]
        output, errors, actual_status = await getProcessOutputAndValue(sys.executable, argv, environment)
        self.assertEqual(actual_status, status, errors.decode())
        return (output + errors).decode()

    async def test_job_is_enqueued_and_consumed(self):
        await self.run_python(RUN_COMMAND, "queue", "enqueue", "jobs", "hello")
        self.assertIn("hello", await self.run_python(RUN_COMMAND, "queue", "consume", "jobs", "--count=1"))

    async def test_file_is_transferred(self):
        source = self.directory / "report.bin"
        source.write_bytes(os.urandom(3_000_000))
        inbox = self.directory / "inbox"
        inbox.mkdir()

        await self.run_python(TRANSFER_FILE, self.node.url("tcp"), source, inbox)
        self.assertEqual((inbox / source.name).read_bytes(), source.read_bytes())

    async def test_cancelled_prompt_neither_takes_the_next_answer_nor_prevents_the_exit(self):
        self.assertEqual(await self.run_python(CANCEL_PROMPTS), "yes\n")

    async def test_demo_names_the_alternatives(self):
        (line,) = (await self.run_python(RUN_COMMAND, "demo", status=2)).splitlines()
        self.assertIn("WSL or in Docker", line)
