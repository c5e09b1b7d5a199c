"""Twisted's child processes beside asyncio's, on the uvloop reactor. Each test has a process, for its signals."""

import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.requirements import require

PROGRAM = """
import asyncio
from relay.reactor import uv
uv.install()
from twisted.internet import protocol, reactor


class Child(protocol.ProcessProtocol):
    def processEnded(self, reason):
        print("Twisted's child:", reason.value.exitCode)
        reactor.stop()


async def main():
    process = await asyncio.create_subprocess_shell("exit 3")
    print("asyncio's child:", await process.wait())
    # It closes its output first, so that only its exit can tell Twisted to reap it.
    reactor.spawnProcess(Child(), "/bin/sh", ["sh", "-c", "exec <&- >&- 2>&-; sleep 0.1; exit 4"])


task = asyncio.get_event_loop().create_task(main())
reactor.callLater(20, reactor.stop)
reactor.run()
"""


class ChildProcessTests(SynchronousTestCase):
    def assert_both_exits_are_noticed(self, program):
        require("uvloop")
        result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
        self.assertEqual(result.stdout.splitlines(), ["asyncio's child: 3", "Twisted's child: 4"], result.stderr)

    def test_exit_is_noticed_after_asyncio_has_run_a_subprocess(self):
        self.assert_both_exits_are_noticed(PROGRAM)

    def test_exit_is_noticed_on_a_system_without_process_descriptors(self):
        self.assert_both_exits_are_noticed("import os; vars(os).pop('pidfd_open', None)\n" + PROGRAM)
