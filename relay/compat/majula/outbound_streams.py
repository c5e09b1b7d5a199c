"""Tunnels and file transfers that relay starts, from ``majula.forwards`` or on request through the API."""

from __future__ import annotations

from functools import partial
from typing import Final

import msgspec
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.interfaces import IListeningPort, IReactorTCP
from twisted.logger import Logger

from relay import errors
from relay.compat.majula.check import host_and_port
from relay.compat.majula.core_adapter import CoreAdapter
from relay.compat.majula.inbound_streams import OPEN_FILE
from relay.compat.majula.protocol.packages import Args, require_strings
from relay.compat.majula.protocol.streams import Stub
from relay.compat.majula.tunnels import PortForwarder
from relay.config.majula import MajulaForward
from relay.util.fork_descriptors import mark_port
from relay.util.timer_wheel import TimerWheel

log = Logger()

ALL_INTERFACES: Final = "0.0.0.0"
"""The address of all interfaces. As in Go, it is used if a listen address has no host."""


class OutboundStreams:
    """Opens forwarded ports and starts file transfers.

    A port stays open until shutdown. Methods raise ``RelayError``.
    """

    def __init__(self, adapter: CoreAdapter, reactor: IReactorTCP, wheel: TimerWheel) -> None:
        self._adapter = adapter
        self._reactor = reactor
        self._wheel = wheel
        self._ports: dict[MajulaForward, IListeningPort] = {}
        self._registered: dict[str, MajulaForward] = {}
        """The registered port forwards.

        The key is the ``code`` that the client gave to identify the forward. Without one, it is the listen address.
        """
        self._stopped = False

    def listen(self, forward: MajulaForward) -> None:
        """Open the local port of the port forwarding rule ``forward``, unless it is already open."""
        if forward in self._ports:
            return
        self._check_capacity(len(self._ports) - len(self._adapter.network.options.forwards))

        address = host_and_port(forward.listen)
        factory = PortForwarder(self._adapter.network, self._wheel, forward)
        assert address is not None
        host, port = address
        try:
            self._ports[forward] = self._reactor.listenTCP(port, factory, interface=host)
        except CannotListenError as error:
            raise errors.Unavailable(f"{forward.listen}: {error.socketError}") from None
        mark_port(self._ports[forward])

    def stop(self) -> None:
        """Close all ports and reject further requests."""
        self._stopped = True
        while self._ports:
            _, port = self._ports.popitem()
            port.stopListening()

    async def execute(self, path: str, args: Args) -> Args:
        """Run ``frp``, ``upload``, ``download``, or the WebSocket-only ``frp/register`` and ``frp/start``."""
        if self._stopped:
            raise errors.Unavailable("the node is stopping")

        if path in ("upload", "download"):
            node, local, remote = require_strings(args, "remote_node", "local_path", "remote_path")
            await self._transfer(node, local, remote, "w" if path == "upload" else "r")
            return {"status": f"{path} dispatched", "remote_node": node, "local_path": local, "remote_path": remote}

        if path == "frp/register":
            forward = _parse_forward(args)
            key = str(args.get("code") or forward.listen)
            self._check_capacity(len(self._registered.keys() - {key}))
            self._registered[key] = forward
        elif path == "frp/start":
            self.listen(self._find_forward(args))
        else:
            self.listen(_parse_forward(args))
        result = {key: args.get(key) for key in ("local_addr", "remote_node", "remote_addr")}
        return {"status": "ok", "message": "Dynamic FRP listener started", **result}

    def _find_forward(self, args: Args) -> MajulaForward:
        for key, forward in self._registered.items():
            if key == args.get("code") or args.get("local_addr") in (
                forward.listen,
                forward.listen.removeprefix(ALL_INTERFACES),
            ):
                return forward
        raise errors.NotFound("no tunnel is registered with this code or local_addr; send REGISTER_FRP first")

    def _check_capacity(self, count: int) -> None:
        limit = self._adapter.network.options.started_max
        if count >= limit:
            raise errors.LimitExceeded(f"the API can start at most {limit} tunnels (majula.started_max)")

    async def _transfer(self, node: str, local: str, remote: str, mode: str) -> None:
        """Start a transfer and return once the local file is open. Later failures are logged."""
        shared_folder = self._adapter.folder
        network = self._adapter.network
        if shared_folder is None:
            raise errors.Denied("this node does not share files (majula.files)")
        if node not in network.remote_nodes:
            raise errors.Unavailable(f"there is no route to the node {node}")

        started: Deferred[None] = Deferred()

        def on_open(stub: Stub) -> None:
            if not started.called:  # the request may have been cancelled
                started.callback(None)

        async def run() -> None:
            try:
                await shared_folder.start(
                    local,
                    writing=mode == "r",
                    connect=partial(network.streams.connect, node, OPEN_FILE, {"filename": remote, "mode": mode}),
                    on_open=on_open,
                )
            except errors.RelayError as error:
                if not started.called:
                    started.errback(error)
                    return
                log.warn("majula: the transfer of {name!r} has failed: {error}", name=local, error=str(error))

        self._adapter.inbound_streams.track(run(), OPEN_FILE)
        await started


def _parse_forward(args: Args) -> MajulaForward:
    listen, node, address = require_strings(args, "local_addr", "remote_node", "remote_addr")
    if listen.startswith(":"):
        listen = ALL_INTERFACES + listen
    listen = listen.replace("localhost:", "127.0.0.1:")
    host, _ = host_and_port(listen) or ("", 0)
    if not isIPAddress(host) and not isIPv6Address(host):
        raise errors.BadBody("local_addr: expected HOST:PORT, with an IP address or localhost")

    try:
        return msgspec.convert({"listen": listen, "node": node, "address": address}, MajulaForward)
    except msgspec.ValidationError as error:
        raise errors.BadBody(f"remote_node: {error}") from None
