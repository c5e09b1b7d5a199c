"""Checks the ``majula`` section."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from relay.config import Config, Listener, addresses
from relay.config.majula import Majula, MajulaSignalingClient
from relay.dialects.registry import MAJULA, SIGNALING
from relay.node.checks.common import check_section_is_used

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
        if scheme not in ("tcp", "tls", "kcp") or not host_and_port(address):
            yield f"majula.peers[{index}]: expected tcp://HOST:PORT, tls://HOST:PORT or kcp://HOST:PORT, got {peer!r}"
    if options.tls.key and not options.tls.certificate:
        yield "majula.tls.key: needs majula.tls.certificate"
    if options.signaling is not None:
        yield from _check_signaling_client(options.signaling, options.node)
    for index, topic in enumerate(options.topics):
        if "|" in topic:
            yield f"majula.topics[{index}]: a topic cannot contain |"
    yield from _check_streams(options)

    if not options.token:
        yield from _check_without_token(config)
    elif config.workers != 1:
        yield "majula.token: a node of Majula is one process; use workers: 1"


def _check_without_token(config: Config) -> Iterator[str]:
    """Report the settings that need links to other nodes."""
    for name in ("peers", "targets", "forwards", "files", "signaling"):
        if getattr(config.majula, name):
            yield f"majula.{name}: links need majula.token"
    for index, pool in enumerate(config.proxy.pools):
        if any(backend.address.startswith(f"{MAJULA}://") for backend in pool.backends):
            yield f"proxy.pools[{index}].backends: links need majula.token"
    for index, listener in enumerate(config.listeners):
        if MAJULA in listener.protocols and "http" not in listener.protocols:
            yield f"listeners[{index}].protocols: links of majula need majula.token"


def check_signaling_server(listener: Listener, path: str) -> Iterator[str]:
    """Check the settings of the signaling server for Majula networks (``relay.compat.majula.protocol.signaling``)."""
    if SIGNALING not in listener.protocols:
        yield from check_section_is_used(listener, path, SIGNALING)
    elif "http" not in listener.protocols and not listener.address.startswith("udp:"):
        yield f"{path}.protocols: {SIGNALING} needs HTTP: add http"
    elif "websocket" in listener.protocols and listener.websocket.path == "/ws":
        yield f"{path}.websocket.path: /ws is used by {SIGNALING}; choose another path, or remove websocket"


def _check_signaling_client(options: MajulaSignalingClient, node: str) -> Iterator[str]:
    from relay.compat.majula.protocol.signaling_client import is_address  # lazily, because every node runs these checks

    try:
        url = urlsplit(str(options.url))
        is_valid = url.scheme in ("ws", "wss") and url.hostname and url.port != 0 and not url.fragment
    except ValueError:
        is_valid = False
    if not is_valid:
        yield "majula.signaling.url: expected a URL such as ws://signal.example:8080/ws"

    host, _, port = options.listen.rpartition(":")
    if not is_address(f"{host}:1" if port == "0" else options.listen):
        yield f"majula.signaling.listen: expected an IP address and a port, such as 0.0.0.0:0; got {options.listen!r}"
    if node in options.peers:
        yield f"majula.signaling.peers: {node!r} is this node (majula.node)"


def _check_streams(options: Majula) -> Iterator[str]:
    for index, target in enumerate(options.targets):
        if not target.address.startswith(TUNNEL) and not host_and_port(target.address):
            yield f"majula.targets[{index}].address: expected HOST:PORT or {TUNNEL}NAME, got {target.address!r}"
    for index, forward in enumerate(options.forwards):
        if not host_and_port(forward.listen):
            yield f"majula.forwards[{index}].listen: expected HOST:PORT, such as 127.0.0.1:2222; got {forward.listen!r}"
        if bool(forward.address) == bool(forward.code):
            yield f"majula.forwards[{index}]: give either address or code"
