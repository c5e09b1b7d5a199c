"""Checks the ``majula`` section."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.config import Config, addresses
from relay.config.majula import Majula
from relay.dialects.registry import MAJULA

TUNNEL: Final = "tunnel:"


def host_and_port(address: str) -> tuple[str, int] | None:
    """Split ``HOST:PORT``, or return None if the address is invalid."""
    try:
        return addresses.host_and_port(address)
    except ValueError:
        return None


def check_majula(config: Config) -> Iterator[str]:
    """Yield a message for each problem."""
    options = config.majula
    for index, peer in enumerate(options.peers):
        scheme, _, address = peer.partition("://")
        if scheme not in ("tcp", "kcp") or not host_and_port(address):
            yield f"majula.peers[{index}]: expected tcp://HOST:PORT or kcp://HOST:PORT, got {peer!r}"
    for index, topic in enumerate(options.topics):
        if "|" in topic:
            yield f"majula.topics[{index}]: a topic cannot contain |"
    yield from _streams(options)
    if options.token:
        if config.workers != 1:
            yield "majula.token: a node of Majula is one process; use workers: 1"
        return
    for name in ("peers", "targets", "forwards", "files"):
        if getattr(options, name):
            yield f"majula.{name}: links need majula.token"
    for index, listener in enumerate(config.listeners):
        if MAJULA in listener.protocols and "http" not in listener.protocols:
            yield f"listeners[{index}].protocols: links of majula need majula.token"


def _streams(options: Majula) -> Iterator[str]:
    for index, target in enumerate(options.targets):
        if not target.address.startswith(TUNNEL) and not host_and_port(target.address):
            yield f"majula.targets[{index}].address: expected HOST:PORT or {TUNNEL}NAME, got {target.address!r}"
    for index, forward in enumerate(options.forwards):
        if not host_and_port(forward.listen):
            yield f"majula.forwards[{index}].listen: expected HOST:PORT, such as 127.0.0.1:2222; got {forward.listen!r}"
        if bool(forward.address) == bool(forward.code):
            yield f"majula.forwards[{index}]: give either address or code"
