"""Makes the requests to the node that are needed to open a direct path between two clients.

These requests fetch the addresses of the STUN and TURN servers, ask which hole punching method to try, and report
whether it worked.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, Any

from relay.client.direct.nat_report import StunServers
from relay.client.direct.relayed_path import request_from_node
from relay.client.direct.sockets import stun_servers
from relay.client.driver import Driver
from relay.client.events import compose
from relay.errors import RelayError
from relay.nat.ice.nat_detection import Kind
from relay.nat.ice.strategies import Method, methods_for
from relay.nat.ice.stun import HostPort
from relay.wire import handshake, kinds
from relay.wire.hosts import bracket_host
from relay.wire.signaling import CallInvite, Credentials

if TYPE_CHECKING:
    from relay.client.api import Pulling


def node_host(driver: Driver) -> str:
    """Return the host name or IP address at which the client reaches its node."""
    assert driver.state is not None
    address = driver.state.address
    return address.at or address.host or "localhost"


class NodeSignaling:
    """Implements ``relay.client.direct.hole_punch.PunchSignaling`` for one conversation."""

    def __init__(self, driver: Driver, pull: Pulling, invite: CallInvite, calling: bool) -> None:
        self.calling = calling
        self.seen = invite.address
        self.held_bytes_max = driver.core.options.direct.held_bytes_max
        self._driver = driver
        self._call_node = pull
        self._invite = invite
        self._failed_methods: list[Method] = []
        self.call_id = invite.call
        self._is_first_attempt = True
        self.failures_by_method: Counter[Method] = Counter()
        """Selects the TTL of the next attempt. A success does not reset it, so a TTL that has worked is used again."""

    async def places(self) -> tuple[list[str], list[HostPort]]:
        """Return the node's IP addresses and the addresses of the STUN servers."""
        await self._refresh()
        hosts = await self._driver.runtime.resolve(node_host(self._driver))
        return hosts, await stun_servers(self._driver.runtime, self._invite.stun, hosts)

    async def ice_servers(self) -> list[dict[str, Any]]:
        """Return the STUN and TURN servers as WebRTC ``RTCIceServer`` dictionaries."""
        await self._refresh()
        host = bracket_host(node_host(self._driver))
        servers: list[dict[str, Any]] = [{"urls": _with_default_host(url, host)} for url in self._invite.stun]
        if self._invite.turn:
            reply = await self._call_node("$turn.credentials", {})
            credentials = handshake.read(reply.message, Credentials)
            for turn in (credentials, *credentials.others):
                urls = [_with_default_host(url, host) for url in turn.urls]
                servers.append({"urls": urls, "username": turn.username, "credential": turn.credential})
        return servers

    async def _refresh(self) -> None:
        """Update what the invitation said. Since then, a session may have moved or the node's configuration changed."""
        self.seen = self._invite.address
        if not self._is_first_attempt:
            reply = await self._call_node("$direct.servers", {})
            servers = handshake.read(reply.message, StunServers)
            self._invite.stun = servers.stun
            self._invite.turn = servers.turn
        self._is_first_attempt = False

    async def verify_peer_host(self, host: str, proof: bytes) -> bool:
        if not self.seen:
            return False  # The node forbids guessing ports.
        if host == self.seen:
            return True
        if not proof:
            return False
        try:
            reply = await self._call_node("$direct.verify", {"call": self.call_id, "host": host, "proof": proof})
        except RelayError:  # The node is unreachable. The attempt continues without guessing.
            return False
        return reply.value is True

    async def method(self, caller: Kind, callee: Kind) -> Method:
        """Choose the hole punching method that has failed least often since the last successful attempt.

        Ties are broken by the order in which the node recommends the methods.
        """
        methods = methods_for(caller, callee) if self.seen else ("dial",)
        if len(methods) > 1:
            reply = await self._call_node("$direct.plan", {"caller": caller, "callee": callee})
            recommended = tuple(method for method in reply.value if method in methods)
            methods = recommended or methods
        return min(methods, key=self._failed_methods.count)

    def result(self, caller: Kind, callee: Kind, method: Method, opened: bool) -> None:
        """Record the outcome and report it to the node, which uses it to rank the methods."""
        self._failed_methods = [] if opened else [*self._failed_methods[-8:], method]
        if not opened and "silent" not in (caller, callee):  # Without UDP, the TTL was not the cause.
            self.failures_by_method[method] += 1
        outcome = {"call": self._invite.call, "caller": caller, "callee": callee, "method": method, "opened": opened}
        request_from_node(self._driver, compose(kinds.PULL, "$direct.result", outcome, {}))


def _with_default_host(url: str, host: str) -> str:
    """Insert the node's host into a URL that lacks one: ``stun::3478`` becomes ``stun:HOST:3478``."""
    scheme, _, rest = url.partition(":")
    return f"{scheme}:{host}{rest}" if rest.startswith(":") else url
