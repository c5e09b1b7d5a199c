"""Joins two network namespaces with a link that delays packets, on kernels with or without netem."""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

DEVICE: Final = "delayed"
TUNSETIFF: Final = 0x400454CA
TUN_WITHOUT_HEADER: Final = 0x1001
PACKET_BYTES_MAX: Final = 2048
READS_MAX: Final = 64


@contextmanager
def delay_line(addresses_by_namespace: dict[str, str], delay_s: float) -> Iterator[None]:
    """Give each of two namespaces the interface ``DEVICE`` with an address, and pass packets between them."""
    descriptors = [_create_device(namespace, address) for namespace, address in addresses_by_namespace.items()]
    command = [sys.executable, __file__, *map(str, descriptors), str(delay_s)]
    with subprocess.Popen(command, pass_fds=descriptors) as forwarder:
        for descriptor in descriptors:
            os.close(descriptor)
        try:
            yield
        finally:
            forwarder.kill()


def _create_device(namespace: str, address: str) -> int:
    name = f"delay{os.getpid()}"
    descriptor = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(descriptor, TUNSETIFF, struct.pack("16sH", name.encode(), TUN_WITHOUT_HEADER))
    subprocess.run(["ip", "link", "set", name, "txqueuelen", "10000", "netns", namespace], check=True)
    subprocess.run(["ip", "-n", namespace, "link", "set", name, "name", DEVICE, "up"], check=True)
    subprocess.run(["ip", "-n", namespace, "address", "add", address, "dev", DEVICE], check=True)
    return descriptor


def _forward(first: int, second: int, delay_s: float) -> None:
    other_end = {first: second, second: first}
    queue: deque[tuple[float, int, bytes]] = deque()
    while True:
        timeout_s = max(0, queue[0][0] - time.monotonic()) if queue else None
        readable, _, _ = select.select(other_end, [], [], timeout_s)
        for descriptor in readable:
            due_at = time.monotonic() + delay_s
            with suppress(BlockingIOError):
                for _ in range(READS_MAX):
                    queue.append((due_at, other_end[descriptor], os.read(descriptor, PACKET_BYTES_MAX)))

        while queue and queue[0][0] <= time.monotonic():
            _, descriptor, packet = queue.popleft()
            os.write(descriptor, packet)


if __name__ == "__main__":
    _forward(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
