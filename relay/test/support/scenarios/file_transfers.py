"""The base class for tests that transfer files through a real node."""

from __future__ import annotations

import hashlib
import os
import random
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from relay.client.files.receiving import Incoming, Receiver
from relay.test.support.fixtures.tunnel import Scene
from relay.wire.files import CHUNK_BYTES

CONTENT = random.Random(1).randbytes(3 * CHUNK_BYTES + 12_345)


def sha(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def temporary(case: SynchronousTestCase) -> Path:
    """Return a directory that is deleted when the test ends."""
    folder = Path(tempfile.mkdtemp(prefix="relay-files-"))
    case.addCleanup(shutil.rmtree, folder)
    return folder


class Transfers(Scene):
    """Sends files from the directory ``out``, and receives them into ``inbox``."""

    def setUp(self) -> None:
        self.out = temporary(self)
        self.inbox = temporary(self)

    def file(self, name: str = "a.bin", content: bytes = CONTENT) -> Path:
        """Create a file to send."""
        (self.out / name).write_bytes(content)
        return self.out / name

    def assert_received(self, name: str = "a.bin", content: bytes = CONTENT) -> None:
        self.assertEqual(sha((self.inbox / name).read_bytes()), sha(content))

    def inbox_names(self) -> list[str]:
        return sorted(os.listdir(self.inbox))

    async def receiver(self, user: str, accept: Callable[[Incoming], bool] = lambda _: True, **more: Any) -> Receiver:
        return await self.stack.enter_async_context(Receiver(await self.client(user), self.inbox, accept, **more))
