"""Mistakes in the section ``majula`` that no single setting shows."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.dialects.table import MAJULA

_HOST_PORT: Final = re.compile(r"([\w.-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5})")


def host_and_port(address: str) -> tuple[str, int] | None:
    """The parts of ``HOST:PORT``; None for anything else."""
    found = _HOST_PORT.fullmatch(address)
    return (found[1].strip("[]"), int(found[2])) if found and 0 < int(found[2]) < 2**16 else None


def check_majula(config: Config) -> Iterator[str]:
    """One sentence for each."""
    options = config.majula
    for index, peer in enumerate(options.peers):
        scheme, _, address = peer.partition("://")
        if scheme not in ("tcp", "kcp") or not host_and_port(address):
            yield f"majula.peers[{index}]: expected tcp://HOST:PORT or kcp://HOST:PORT, got {peer!r}"
    for index, topic in enumerate(options.topics):
        if "|" in topic:
            yield f"majula.topics[{index}]: a topic cannot contain |"
    if options.token:
        if config.workers != 1:
            yield "majula.token: a node of Majula is one process; use workers: 1"
        return
    if options.peers:
        yield "majula.peers: links need majula.token"
    for index, listener in enumerate(config.listeners):
        if MAJULA in listener.protocols and "http" not in listener.protocols:
            yield f"listeners[{index}].protocols: links of majula need majula.token"
