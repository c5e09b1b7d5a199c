"""A plugin with a job that kills its process. Each job has the path of the file in which it records its runs."""

import os
import signal
from pathlib import Path

from twisted.internet.task import deferLater
from zope.interface import implementer

from relay.interfaces import IRelayPlugin

QUEUES = ("poison.first", "poison.second")
FATAL = "fatal"
FATAL_S = 0.2
HEALTHY_S = 0.5
"""It is longer, so that healthy jobs share the crashes."""


def _record_run(path):
    with path.open("a") as runs:
        print(os.getpid(), file=runs)


@implementer(IRelayPlugin)
class PoisonPlugin:
    name = "poison"

    async def start(self, node):
        self._client = await node.connect()
        for queue in QUEUES:
            await self._client.consume(queue, self._run_job, credits=3)

    async def _run_job(self, job):
        from twisted.internet import reactor

        path = Path(job.value)
        await deferLater(reactor, FATAL_S if path.name == FATAL else HEALTHY_S)
        _record_run(path)
        if path.name == FATAL:
            os.kill(os.getpid(), signal.SIGKILL)
