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
from typing import Final, NamedTuple, get_args

from twisted.internet import protocol
from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.error import ConnectError
from twisted.python.failure import Failure

from relay.config import proxy as config
from relay.http.message import HttpPeer
from relay.nat.proxy.connectors import UNIX, SocketConnector
from relay.nat.proxy.drivers.base import (
    BUILTIN_POOL,
    DOT_SEGMENT_PATTERN,
    PROGRAM_TIMEOUT_S,
    STRIP_SEGMENTS_MAX,
    DriverConfig,
    DriverFailed,
    ExternalProxyDriver,
    escape_regex,
)
from relay.nat.proxy.proxy import Proxy
from relay.util.atomic_write import atomic_write
from relay.util.reactor_interface import IReactor

MAP: Final = "haproxy.map"
PAYLOAD_BYTES_MAX: Final = 8192
"""The maximum number of bytes of map entries in one command, which must fit in HAProxy's 16 KiB buffer."""
BALANCE: Final = {"least_connections": "leastconn", "two_choices": "random(2)"}

PREAMBLE: Final = """\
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
    timeout http-keep-alive 75s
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


def pool_config_of(pool: config.Pool) -> PoolConfig:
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

    def __init__(self, reactor: IReactor, proxy: Proxy, directory: Path, node: Callable[[], str]) -> None:
        super().__init__(reactor, proxy, directory, node)
        self._socket = ""
        self._preamble = ""
        self._slot_configs: dict[str, PoolConfig] = {}
        self._slots: dict[str, str] = {}
        self._servers: dict[str, dict[str, ServerConfig]] = {}
        self._map: list[str] = []
        self._needs_cleanup = False

    def tick(self) -> None:
        """Retry failed updates. Also try again to delete the servers that still had connections."""
        super().tick()
        if self._needs_cleanup and not self.error:
            self._schedule_update()

    async def stop(self) -> None:
        """Terminate HAProxy and remove its runtime socket."""
        await super().stop()
        if self._socket:
            shutil.rmtree(Path(self._socket).parent, ignore_errors=True)

    async def apply(self, plan: DriverConfig) -> None:
        """Apply ``plan`` through the runtime socket if possible, and otherwise by reloading."""
        # The data directory's path may be too long for a Unix socket.
        self._socket = self._socket or tempfile.mkdtemp(prefix="relay-haproxy-") + "/socket"
        preamble = self._render_preamble(plan)
        previous_preamble, self._preamble = self._preamble, ""  # a partial failure forces a full reload next time
        if self._program is not None and preamble == previous_preamble and self._assign_slots(plan):
            await self._update_at_runtime(plan)
        else:
            await self._write_and_reload(plan, preamble)
        self._preamble = preamble

    # --- by the socket ----------------------------------------------------------------------------------------------

    def _assign_slots(self, plan: DriverConfig) -> bool:
        """Assign each pool a slot. Return False if there are not enough."""
        slots = {
            name: slot
            for name, slot in self._slots.items()
            if name in plan.pools and self._slot_configs[slot] == pool_config_of(plan.pools[name])
        }
        free = [slot for slot in self._slot_configs if slot not in self._slots.values() and not self._servers[slot]]
        for name in plan.pools.keys() - slots.keys():
            matching = [slot for slot in free if self._slot_configs[slot] == pool_config_of(plan.pools[name])]
            if not matching:
                return False
            slots[name] = matching[0]
            free.remove(matching[0])
        self._slots = slots
        return True

    async def _update_at_runtime(self, plan: DriverConfig) -> None:
        desired = {slot: _server_configs(plan, name) for name, slot in self._slots.items()}
        for slot, servers in desired.items():
            # Update ready servers first, so that one is always available.
            for name, setting in sorted(servers.items(), key=lambda item: item[1].state != "ready"):
                await self._update_server(slot, name, setting)

        lines = self._render_map(plan)
        if lines != self._map:
            reply = await self._execute(f"prepare map {MAP}", "New version created:")
            version = reply.rpartition(" ")[2]
            for payload in _batch_map_lines(lines):
                await self._execute(f"add map @{version} {MAP} <<\n{payload}")
            await self._execute(f"commit map @{version} {MAP}")
            self._map = lines

        self._needs_cleanup = False
        for slot, servers in self._servers.items():
            for name in servers.keys() - desired.get(slot, {}).keys():
                await self._update_server(slot, name, servers[name]._replace(state="maint"))
                if "Server deleted" in await self._query(f"del server {slot}/{name}"):
                    del servers[name]
                else:
                    self._needs_cleanup = True

    async def _update_server(self, slot: str, name: str, new: ServerConfig) -> None:
        server = f"{slot}/{name}"
        old = self._servers[slot].get(name)
        if old is None:
            await self._execute(f"add server {server} {_format_server(new)}", "New server registered")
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
            first_line = command.partition("\n")[0]
            raise DriverFailed(f"`{first_line}` returned: {answer or 'nothing'}")
        return answer

    async def _query(self, command: str) -> str:
        exchange = RuntimeCommand(command)
        try:
            await SocketConnector(self._reactor, UNIX + self._socket, PROGRAM_TIMEOUT_S).open(exchange, HttpPeer())
            return await exchange.answer.addTimeout(PROGRAM_TIMEOUT_S, self._reactor)
        except (ConnectError, TimeoutError) as error:
            raise DriverFailed(f"its socket does not answer: {error}") from None

    async def _query_pid(self) -> str:
        """Return the PID of the HAProxy process that answers on the socket, or ''."""
        try:
            return (await self._query("show info")).partition("\nPid: ")[2].partition("\n")[0]
        except DriverFailed:
            return ""

    # --- by the file ------------------------------------------------------------------------------------------------

    async def _write_and_reload(self, plan: DriverConfig, preamble: str) -> None:
        pool_configs = [pool_config_of(pool) for pool in plan.pools.values()]
        default_configs = [pool_config_of(config.Pool(name="", policy=policy)) for policy in self.policies]
        pool_configs += list(dict.fromkeys([*default_configs, *pool_configs])) * self._options.spare_pools
        self._slot_configs = {f"pool{number}": pool_config for number, pool_config in enumerate(pool_configs)}
        self._slots = dict(zip(plan.pools, self._slot_configs, strict=False))
        self._servers = {slot: {} for slot in self._slot_configs}
        self._servers.update({slot: _server_configs(plan, name) for name, slot in self._slots.items()})
        self._map = self._render_map(plan)
        self._needs_cleanup = False

        lines = [
            line
            for slot, pool_config in self._slot_configs.items()
            for line in _render_backend(slot, pool_config, self._servers[slot])
        ]
        file = self._directory / "haproxy.cfg"
        self._directory.mkdir(parents=True, exist_ok=True)
        atomic_write(self._directory / MAP, "".join(self._map).encode())
        atomic_write(file, "\n".join([preamble, *lines, ""]).encode())
        await self._run("-c", "-f", str(file))

        previous_pid = await self._query_pid()

        async def ready() -> bool:
            return await self._query_pid() not in ("", previous_pid)

        if self._program is None:
            await self._launch(("-W", "-db", "-f", str(file)), ready)
        else:
            self._program.signal(signal.SIGUSR2)
            await self._wait_until(ready)

    def _render_preamble(self, plan: DriverConfig) -> str:
        options = self._proxy.options
        strips = (
            f"    http-request replace-path '^(?:/+[^/]+){{{count}}}/?(.*)' '/\\1' "
            f"if {{ var(txn.route),field(2,|) -m str {count} }}"
            for count in range(1, STRIP_SEGMENTS_MAX + 1)
        )
        return PREAMBLE.format(
            socket=self._socket,
            connect_ms=ceil(options.connect_s * 1000),
            retries=options.tries_max - 1,
            dots=DOT_SEGMENT_PATTERN,
            listen=_format_address(self._options.listen),
            map=MAP,
            strips="\n".join(strips),
            directives="\n".join(f"    {directive}" for directive in self._options.directives),
            node=f"server node {_format_address(plan.node)}" if plan.node else "http-request deny deny_status 404",
        )

    def _render_map(self, plan: DriverConfig) -> list[str]:
        lines = []
        for rule in plan.rules:
            host = escape_regex(rule.host).replace("*", "[^/]+") or "[^/]*"
            slot = "node" if rule.pool == BUILTIN_POOL else self._slots[rule.pool]
            stripped_segments = rule.prefix.count("/") if rule.strip else 0
            lines.append(f"^{host}{rule.pattern()} {slot}|{stripped_segments}\n")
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


def _server_configs(plan: DriverConfig, name: str) -> dict[str, ServerConfig]:
    """Return the settings of each server in a pool.

    HAProxy's weights are integers. They are scaled up so that slow start can increase them in small steps.
    """
    pool = plan.pools[name]
    servers = plan.servers[name]
    weight_max = 1 if pool.policy == "round_robin" else max((server.weight for server in servers), default=1)
    scale = config.WEIGHT_MAX // weight_max

    configs = {}
    for server in servers:
        if server.down:
            state = "maint"
        elif server.draining:
            state = "drain"
        else:
            state = "ready"
        weight = max(1, round(server.share * scale))
        configs[server.name] = ServerConfig(server.address, weight, state, pool.requests_max)
    return configs


def _format_address(address: str) -> str:
    if address.startswith(UNIX):
        return "unix@" + address.removeprefix(UNIX)
    if address.startswith("["):
        return "ipv6@" + address.replace("[", "").replace("]", "")
    return address


def _format_server(setting: ServerConfig) -> str:
    return f"{_format_address(setting.address)} weight {setting.weight} maxconn {setting.requests_max}"


def _render_backend(slot: str, pool_config: PoolConfig, servers: dict[str, ServerConfig]) -> Iterator[str]:
    yield f"backend {slot}\n    balance {pool_config.balance}\n    hash-type consistent"
    yield f"    timeout server {ceil(max(pool_config.answer_s, pool_config.silence_s))}s"
    yield f"    timeout tunnel {ceil(pool_config.silence_s)}s"
    yield f"    http-request deny deny_status 413 if {{ req.hdr_val(content-length) gt {pool_config.body_bytes_max} }}"
    if pool_config.cookie:
        cookie = f"{pool_config.cookie}=%s; Path=/; HttpOnly; SameSite=Lax"
        yield f"    http-request set-var(txn.was) req.cook({pool_config.cookie})"
        yield "    use-server %[var(txn.was)] if { var(txn.was) -m found }"
        yield f"    http-response add-header Set-Cookie '{cookie}' unless {{ srv_name,strcmp(txn.was) eq 0 }}"
    for name, setting in servers.items():
        if setting.state == "drain":
            # The file cannot express drain. A server with weight 0 likewise serves only its existing clients.
            setting = servers[name] = setting._replace(weight=0, state="ready")
        yield f"    server {name} {_format_server(setting)}{' disabled' if setting.state == 'maint' else ''}"


def _batch_map_lines(lines: list[str]) -> Iterator[str]:
    payload = ""
    for line in lines:
        if len(payload) + len(line) > PAYLOAD_BYTES_MAX:
            yield payload
            payload = ""
        payload += line
    if payload:
        yield payload
