"""The listening sockets that stay open through a restart, and how the new configuration's listeners claim them.

Up to a listener's ``backlog`` of connections can wait meanwhile. UDP, KCP and QUIC clients repeat their handshake until
it is answered.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable, Sequence
from contextlib import suppress

import msgspec

from relay.config import Config, Listener
from relay.config.loader.paths import anchor_listener_address
from relay.node.endpoints import parse_endpoint
from relay.node.workers.identity import worker_count


class KeptListener(msgspec.Struct, frozen=True):
    """A listener's sockets, one for each worker that serves it.

    One version of relay writes this and the next reads it, so a new field needs a default.
    """

    label: str
    address: str
    reuse_port: bool
    workers: int
    descriptors: tuple[int, ...] = ()

    def fits(self, listener: Listener, config: Config) -> bool:
        """Return whether ``listener`` would open the same sockets."""
        address = anchor_listener_address(self.address)
        is_same_socket = (listener.address, listener.reuse_port) == (address, self.reuse_port)
        # Listeners that leave the port to the system have the same address, but different sockets.
        has_any_port = parse_endpoint(self.address).options.get("port") == "0"
        is_own = listener.label == self.label or not has_any_port
        return is_same_socket and is_own and worker_count(config) == self.workers

    def copy_sockets(self) -> list[socket.socket]:
        """Return duplicates of the sockets, which the caller owns."""
        sockets = [socket.socket(fileno=os.dup(descriptor)) for descriptor in self.descriptors]
        for sock in sockets:
            sock.setblocking(False)
        return sockets


def claim(kept: Sequence[KeptListener], config: Config) -> dict[str, KeptListener]:
    """Return the kept sockets of each listener that has some, by its label. A listener may have been renamed."""
    claimed = {}
    for listener in config.listeners:
        fitting = [entry for entry in kept if entry.fits(listener, config)]
        if fitting:
            claimed[listener.label] = next((entry for entry in fitting if entry.label == listener.label), fitting[0])
    return claimed


def without_listeners(config: Config, labels: Iterable[str]) -> Config:
    """Return ``config`` with only the listeners that still have to open their sockets."""
    excluded = set(labels)
    listeners = tuple(listener for listener in config.listeners if listener.label not in excluded)
    return msgspec.structs.replace(config, listeners=listeners)


def close_kept(kept: Iterable[KeptListener], remove_files: bool) -> None:
    """Close the sockets, and optionally remove the files of those that are Unix sockets."""
    for entry in kept:
        for descriptor in entry.descriptors:
            os.close(descriptor)
        path = parse_endpoint(anchor_listener_address(entry.address)).options.get("address")
        if path and remove_files:
            with suppress(OSError):  # The next node that needs the path removes a stale file.
                os.unlink(path)


def close_unclaimed(kept: Iterable[KeptListener], claimed: Iterable[KeptListener]) -> None:
    """Close the sockets that no listener has claimed, so that their addresses can be bound in another way."""
    close_kept(set(kept) - set(claimed), remove_files=True)
