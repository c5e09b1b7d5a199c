"""The HAProxy driver, which applies changes through the runtime socket without disturbing connections.

The routes are stored in an HAProxy map, which is replaced in one transaction. Servers are added and removed
individually::

    add new servers ──▶ replace the map ──▶ disable old servers ──their connections end──▶ delete them

Each pool of servers needs a ``backend`` section, which HAProxy cannot add at run time. The configuration file therefore
defines spare sections. A section's load-balancing policy and limits are fixed, so a new pool must use a spare section
whose settings match its own. A change to the routing table requires a reload with a new file only when no suitable
spare section is left.
"""

from __future__ import annotations

import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator
from math import ceil
from pathlib import Path
from typing import Any, Final, NamedTuple, get_args

from twisted.internet import protocol
from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.error import ConnectError
from twisted.python.failure import Failure

from relay.config import proxy as config
from relay.http.message import HttpPeer
from relay.nat.proxy.connectors import UNIX, SocketConnector
from relay.nat.proxy.drivers.base import (
    DOTS,
    NODE,
    PROGRAM_S,
    STRIP_SEGMENTS_MAX,
    DriverConfig,
    DriverFailed,
    ExternalProxyDriver,
    pattern_of,
)
from relay.nat.proxy.proxy import Proxy
from relay.util.atomic_write import atomic_write

MAP: Final = "haproxy.map"
PAYLOAD_BYTES_MAX: Final = 8192
"""The maximum number of bytes of map entries in one command, which must fit in HAProxy's 16 KiB buffer."""
BALANCE: Final = {"least_connections": "leastconn", "two_choices": "random(2)"}

HEAD: Final = """\
# Written by relay.
global
    default-path config
    noreuseport
    stats socket '{socket}' mode 600 level admin
defaults
    mode http
    timeout connect {connect_ms}
    timeout client 30s
    timeout http-request 30s
    timeout server 1d
    retries {retries}
    option redispatch 1
    http-reuse always
frontend relay
    bind {listen}
{directives}
    http-request deny deny_status 400 if {{ pathq -i -m reg '{dots}' }}
    http-request deny deny_status 400 if {{ req.fhdr(host) -m reg '[^][A-Za-z0-9_.:-]' }}
    http-request del-header upgrade unless {{ req.hdr(upgrade) -i websocket }}
    http-request del-header '^(x[-_]forwarded.*|forwarded|x[-_]real[-_]ip|proxy)$' -m reg
    http-request set-header X-Forwarded-For %[src]
    http-request set-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
    http-request set-header X-Forwarded-Host %[req.hdr(host)]
    http-request set-header X-Request-Id %[uuid]
    http-request set-var(txn.path) path,url_dec,regsub(//+,/,g)
    http-request set-var(txn.host) 'req.hdr(host),lower,regsub("[.]*(:[0-9]*)?$","")'
    http-request set-var(txn.route) str(),concat(,txn.host),concat(,txn.path),map_reg({map},node)
{strips}
    use_backend %[var(txn.route),field(1,|)]
backend node
    timeout tunnel 1d
    {node}"""


class PoolConfig(NamedTuple):
    """The pool settings that are fixed in HAProxy's configuration file."""

    balance: str
    cookie: str
    body_bytes_max: int
    answer_s: float
    silence_s: float


class ServerConfig(NamedTuple):
    """The runtime settings of an HAProxy server. ``state`` is ready, drain or maint."""

    address: str
    weight: int
    state: str
    requests_max: int


def kind_of(pool: config.Pool) -> PoolConfig:
    """Return the settings that an HAProxy ``backend`` needs to serve ``pool``."""
    balance = BALANCE.get(pool.policy, "roundrobin")
    if pool.policy == "hash":
        source, _, header = pool.hash_by.partition(":")
        balance = {"address": "source", "path": "uri path-only", "header": f"hdr({header})"}[source]
    cookie = pool.cookie if pool.policy == "cookie" else ""
    return PoolConfig(balance, cookie, pool.body_bytes_max, pool.answer_s, pool.silence_s)


class HAProxy(ExternalProxyDriver):
    """Runs and reconfigures HAProxy.

    Each pool is assigned a slot, which is a ``backend`` section in HAProxy's configuration. ``_servers`` records the
    servers that HAProxy has in each slot.
    """

    name = "haproxy"
    policies = get_args(config.Policy)

    def __init__(self, reactor: Any, proxy: Proxy, directory: Path, node: Callable[[], str]) -> None:
        super().__init__(reactor, proxy, directory, node)
        self._socket = ""
        self._head = ""
        self._kinds: dict[str, PoolConfig] = {}
        self._slots: dict[str, str] = {}
        self._servers: dict[str, dict[str, ServerConfig]] = {}
        self._map: list[str] = []
        self._needs_cleanup = False

    def tick(self) -> None:
        """Retry failed updates. Also try again to delete the servers that still had connections."""
        super().tick()
        if self._needs_cleanup and not self.error:
            self._changed()

    async def stop(self) -> None:
        """Terminate HAProxy and remove its runtime socket."""
        await super().stop()
        if self._socket:
            shutil.rmtree(Path(self._socket).parent, ignore_errors=True)

    async def apply(self, plan: DriverConfig) -> None:
        """Apply ``plan`` through the runtime socket if possible, and otherwise by reloading."""
        # The data directory's path may be too long for a Unix socket.
        self._socket = self._socket or tempfile.mkdtemp(prefix="relay-haproxy-") + "/socket"
        head = self._head_for(plan)
        known, self._head = self._head, ""  # a partial failure forces a full reload next time
        if self._program is not None and head == known and self._assign_slots(plan):
            await self._change(plan)
        else:
            await self._load(plan, head)
        self._head = head

    # --- by the socket ----------------------------------------------------------------------------------------------

    def _assign_slots(self, plan: DriverConfig) -> bool:
        """Assign each pool a slot. Return False if there are not enough."""
        slots = {
            name: slot
            for name, slot in self._slots.items()
            if name in plan.pools and self._kinds[slot] == kind_of(plan.pools[name])
        }
        free = [slot for slot in self._kinds if slot not in self._slots.values() and not self._servers[slot]]
        for name in plan.pools.keys() - slots.keys():
            matching = [slot for slot in free if self._kinds[slot] == kind_of(plan.pools[name])]
            if not matching:
                return False
            slots[name] = matching[0]
            free.remove(matching[0])
        self._slots = slots
        return True

    async def _change(self, plan: DriverConfig) -> None:
        desired = {slot: _settings(plan, name) for name, slot in self._slots.items()}
        for slot, servers in desired.items():
            # Update ready servers first, so that one is always available.
            for name, setting in sorted(servers.items(), key=lambda each: each[1].state != "ready"):
                await self._set(slot, name, setting)
        lines = self._lines(plan)
        if lines != self._map:
            version = (await self._execute(f"prepare map {MAP}", "New version created:")).rpartition(" ")[2]
            for payload in _payloads(lines):
                await self._execute(f"add map @{version} {MAP} <<\n{payload}")
            await self._execute(f"commit map @{version} {MAP}")
            self._map = lines
        self._needs_cleanup = False
        for slot, servers in self._servers.items():
            for name in servers.keys() - desired.get(slot, {}).keys():
                await self._set(slot, name, servers[name]._replace(state="maint"))
                if "Server deleted" in await self._query(f"del server {slot}/{name}"):
                    del servers[name]
                else:
                    self._needs_cleanup = True

    async def _set(self, slot: str, name: str, new: ServerConfig) -> None:
        server, old = f"{slot}/{name}", self._servers[slot].get(name)
        if old is None:
            await self._execute(f"add server {server} {_line(new)}", "New server registered")
            old = new._replace(state="maint")
        if new.weight != old.weight:
            await self._execute(f"set server {server} weight {new.weight}")
        if new.requests_max != old.requests_max:
            await self._execute(f"set maxconn server {server} {new.requests_max}")
        if new.state != old.state:
            await self._execute(f"set server {server} state {new.state}")
        self._servers[slot][name] = new

    async def _execute(self, command: str, expected: str = "") -> str:
        answer = await self._query(command)
        if expected not in answer or (answer and not expected):
            raise DriverFailed(f"`{command.partition(chr(10))[0]}` returned: {answer or 'nothing'}")
        return answer

    async def _query(self, command: str) -> str:
        exchange = RuntimeCommand(command)
        try:
            await SocketConnector(self._reactor, UNIX + self._socket).open(exchange, HttpPeer())
            return await exchange.answer.addTimeout(PROGRAM_S, self._reactor)
        except (ConnectError, TimeoutError) as error:
            raise DriverFailed(f"its socket does not answer: {error}") from None

    async def _process(self) -> str:
        """Return the PID of the HAProxy process that answers on the socket, or ''."""
        try:
            return (await self._query("show info")).partition("\nPid: ")[2].partition("\n")[0]
        except DriverFailed:
            return ""

    # --- by the file ------------------------------------------------------------------------------------------------

    async def _load(self, plan: DriverConfig, head: str) -> None:
        kinds = [kind_of(pool) for pool in plan.pools.values()]
        default_kinds = [kind_of(config.Pool(name="", policy=policy)) for policy in self.policies]
        kinds += list(dict.fromkeys([*default_kinds, *kinds])) * self._options.spare_pools
        self._kinds = {f"pool{number}": kind for number, kind in enumerate(kinds)}
        self._slots = dict(zip(plan.pools, self._kinds, strict=False))
        self._servers = {slot: {} for slot in self._kinds}
        self._servers.update({slot: _settings(plan, name) for name, slot in self._slots.items()})
        self._map, self._needs_cleanup = self._lines(plan), False
        lines = [line for slot, kind in self._kinds.items() for line in _backend(slot, kind, self._servers[slot])]
        file = self._directory / "haproxy.cfg"
        self._directory.mkdir(parents=True, exist_ok=True)
        atomic_write(self._directory / MAP, "".join(self._map).encode())
        atomic_write(file, "\n".join([head, *lines, ""]).encode())
        await self._run("-c", "-f", str(file))
        before = await self._process()

        async def ready() -> bool:
            return await self._process() not in ("", before)

        if self._program is None:
            await self._launch(("-W", "-db", "-f", str(file)), ready)
        else:
            self._program.signal(signal.SIGUSR2)
            await self._until(ready)

    def _head_for(self, plan: DriverConfig) -> str:
        options = self._proxy.options
        strips = (
            f"    http-request replace-path '^(?:/+[^/]+){{{count}}}/?(.*)' '/\\1' "
            f"if {{ var(txn.route),field(2,|) -m str {count} }}"
            for count in range(1, STRIP_SEGMENTS_MAX + 1)
        )
        return HEAD.format(
            socket=self._socket,
            connect_ms=ceil(options.connect_s * 1000),
            retries=options.tries_max - 1,
            dots=DOTS,
            listen=_address(self._options.listen),
            map=MAP,
            strips="\n".join(strips),
            directives="\n".join(f"    {each}" for each in self._options.directives),
            node=f"server node {_address(plan.node)}" if plan.node else "http-request deny deny_status 404",
        )

    def _lines(self, plan: DriverConfig) -> list[str]:
        lines = []
        for rule in plan.rules:
            host = pattern_of(rule.host).replace("*", "[^/]+") or "[^/]*"
            slot = "node" if rule.pool == NODE else self._slots[rule.pool]
            lines.append(f"^{host}{rule.pattern()} {slot}|{rule.prefix.count('/') * rule.strip}\n")
        return lines


class RuntimeCommand(protocol.Protocol):
    """Sends one command over HAProxy's runtime socket and reads the reply until the socket closes."""

    def __init__(self, command: str) -> None:
        self.answer: Deferred[str] = Deferred(self._cancelled)
        self._command = command
        self._received: list[bytes] = []

    def _cancelled(self, _: Deferred[str]) -> None:
        assert self.transport is not None
        self.transport.loseConnection()

    def connectionMade(self) -> None:
        """Send the command."""
        assert self.transport is not None
        self.transport.write(self._command.encode() + b"\n")

    def dataReceived(self, data: bytes) -> None:
        """Buffer the reply."""
        self._received.append(data)

    def connectionLost(self, reason: Failure = protocol.connectionDone) -> None:
        """Fire ``answer`` with the complete reply."""
        if not self.answer.called:
            self.answer.callback(b"".join(self._received).decode(errors="replace").strip())


def _settings(plan: DriverConfig, name: str) -> dict[str, ServerConfig]:
    """Return the settings of each server in a pool.

    HAProxy's weights are integers. They are scaled up so that slow start can increase them in small steps.
    """
    pool, servers = plan.pools[name], plan.servers[name]
    weight_max = 1 if pool.policy == "round_robin" else max((each.weight for each in servers), default=1)
    return {
        each.name: ServerConfig(
            each.address,
            max(1, round(each.share * (config.WEIGHT_MAX // weight_max))),
            "maint" if each.down else "drain" if each.draining else "ready",
            pool.requests_max,
        )
        for each in servers
    }


def _address(address: str) -> str:
    if address.startswith(UNIX):
        return "unix@" + address.removeprefix(UNIX)
    return "ipv6@" + address.replace("[", "").replace("]", "") if address.startswith("[") else address


def _line(setting: ServerConfig) -> str:
    return f"{_address(setting.address)} weight {setting.weight} maxconn {setting.requests_max}"


def _backend(slot: str, kind: PoolConfig, servers: dict[str, ServerConfig]) -> Iterator[str]:
    yield f"backend {slot}\n    balance {kind.balance}\n    hash-type consistent"
    yield f"    timeout server {ceil(max(kind.answer_s, kind.silence_s))}s\n    timeout tunnel {ceil(kind.silence_s)}s"
    yield f"    http-request deny deny_status 413 if {{ req.hdr_val(content-length) gt {kind.body_bytes_max} }}"
    if kind.cookie:
        cookie = f"{kind.cookie}=%s; Path=/; HttpOnly; SameSite=Lax"
        yield f"    http-request set-var(txn.was) req.cook({kind.cookie})"
        yield "    use-server %[var(txn.was)] if { var(txn.was) -m found }"
        yield f"    http-response add-header Set-Cookie '{cookie}' unless {{ srv_name,strcmp(txn.was) eq 0 }}"
    for name, setting in servers.items():
        if setting.state == "drain":
            # The file cannot express drain. A server with weight 0 likewise serves only its existing clients.
            setting = servers[name] = setting._replace(weight=0, state="ready")
        yield f"    server {name} {_line(setting)}{' disabled' if setting.state == 'maint' else ''}"


def _payloads(lines: list[str]) -> Iterator[str]:
    payload = ""
    for line in lines:
        if len(payload) + len(line) > PAYLOAD_BYTES_MAX:
            yield payload
            payload = ""
        payload += line
    if payload:
        yield payload
