"""The base class for drivers that keep an external proxy (HAProxy or nginx) in sync with the routing table.

    table, backend states ──▶ DriverConfig ──▶ apply, one at a time ──fails──▶ ``error``; retry after ``RETRY_S``

The external proxy cannot handle every route itself. It passes a request on to relay's built-in proxy in these cases:

- A backend is a tunnel or a procedure, or is given by host name.
- The route uses the ``allow``, ``deny``, ``https_only``, ``forward_prefix`` or ``rewrite_responses`` setting.
- The external proxy does not support the pool's balancing policy.
- The route strips a prefix of more than ``STRIP_SEGMENTS_MAX`` path segments.
- The request is for an ACME challenge.

The node always runs the health checks itself, whichever driver is used.
"""

from __future__ import annotations

import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger

from relay.config import proxy as config
from relay.config.addresses import host_and_port
from relay.nat.proxy import child_process
from relay.nat.proxy.acme import CHALLENGE_PATH
from relay.nat.proxy.connectors import MAJULA_NODE, PROCEDURE, TUNNEL, UNIX
from relay.nat.proxy.proxy import Proxy
from relay.nat.proxy.routes import matching_host_patterns, rank_of
from relay.nat.proxy.validation import host_and_path_of
from relay.util.reactor_interface import IReactor

log = Logger()

RETRY_S: Final = 3.0
PROGRAM_TIMEOUT_S: Final = 30.0
"""How long the external proxy may take to start, check its configuration, answer a command or exit."""
POLL_S: Final = 0.05
STRIP_SEGMENTS_MAX: Final = 8
BUILTIN_POOL: Final = ""
"""The pool name that refers to the node's built-in proxy."""
DOT_SEGMENT_PATTERN: Final = r"^[^?]*(/|%2f|\x5c|%5c)([.]|%2e){1,2}(/|%2f|\x5c|%5c|;|[?]|$)"
"""Matches ``.`` and ``..`` segments in a request target, like ``routes.normalize_path``."""


class DriverFailed(Exception):
    """The configuration could not be applied to the external proxy."""


class Rule(NamedTuple):
    """A route for the external proxy. ``prefix`` has no trailing slash."""

    host: str
    prefix: str
    pool: str
    strip: bool = False

    def pattern(self) -> str:
        """Return a regular expression for the path prefix.

        Some backends strip ``;`` parameters, and treat ``/admin;x=1`` as ``/admin``. Such a path could therefore bypass
        a route that the built-in proxy must handle. To prevent that, the pattern of a rule that forwards to the
        built-in proxy also matches every path that contains ``;``.
        """
        below_prefix = f"{escape_regex(self.prefix)}(/|$)"
        if self.pool == BUILTIN_POOL and self.prefix:
            any_path_with_parameters = "/[^;]*;"
            return f"({below_prefix}|{any_path_with_parameters})"
        return below_prefix


class Server(NamedTuple):
    """A backend for the external proxy.

    ``name`` is also the value of the backend's sticky session cookie. ``share`` is its current effective weight.
    """

    name: str
    address: str
    weight: int
    share: float
    down: bool
    draining: bool


class DriverConfig(NamedTuple):
    """The configuration to apply to an external proxy.

    Attributes:
        rules: The routes, in order. The first one that matches a request is used.
        pools: The pool settings, without their backends.
        servers: The backends of each pool.
        node: The address of the built-in proxy, or '' if it has no listener. It receives requests that match no rule.
    """

    rules: tuple[Rule, ...]
    pools: dict[str, config.Pool]
    servers: dict[str, tuple[Server, ...]]
    node: str


def escape_regex(text: str) -> str:
    """Escape a validated host or path as a regex, without using backslashes."""
    return "".join(f"[{letter}]" if letter in ".+" else letter for letter in text)


class ExternalProxyDriver:
    """Runs an external proxy and reconfigures it whenever the table changes. Subclasses implement ``apply``.

    ``node()`` returns the built-in proxy's address. ``error`` is the reason why the external proxy does not have the
    current table, or '' if it is up to date.
    """

    name = ""
    policies: tuple[config.Policy, ...] = ()
    """The balancing policies that the program supports."""

    def __init__(self, reactor: IReactor, proxy: Proxy, directory: Path, node: Callable[[], str]) -> None:
        self.error = ""
        self._reactor = reactor
        self._proxy = proxy
        self._options = proxy.options.outside
        self._directory = directory
        self._node_address = node
        self._program: child_process.ChildProcess | None = None
        self._executable = self._options.program or self.name
        self._needs_update = False
        self._is_updating = False
        self._stopped = False
        self._retry_at = 0.0
        self._waiters: list[Deferred[None]] = []

    def problems(self, table: config.Table) -> Iterator[str]:
        """Yield an error message for each route that this driver cannot serve."""
        pools = {pool.name: pool for pool in table.pools}
        for index, route in enumerate(table.routes):
            if not self._node_address() and not self._can_serve(route, pools[route.pool]):
                yield (
                    f"routes[{index}]: {self.name} has to pass this route to the node: add a listener with the "
                    "protocol proxy, without tls, and with 127.0.0.1 in proxies.trusted"
                )

    def start(self) -> None:
        """Apply the current table and watch for changes."""
        self._proxy.watchers.append(self._schedule_update)
        self._schedule_update()

    def tick(self) -> None:
        """Retry a failed update when it is due."""
        if self.error and not self._is_updating and self._reactor.seconds() >= self._retry_at:
            self._schedule_update()

    def when_applied(self) -> Deferred[None]:
        """Return a Deferred that fires once all changes so far have been applied or have failed."""
        if not self._is_updating:
            return succeed(None)
        self._waiters.append(Deferred())
        return self._waiters[-1]

    async def stop(self) -> None:
        """Terminate the external proxy."""
        self._stopped = True
        await self.when_applied()
        program, self._program = self._program, None
        if program is not None:
            program.signal(signal.SIGTERM)
            await program.ended.addTimeout(PROGRAM_TIMEOUT_S, self._reactor)

    async def apply(self, plan: DriverConfig) -> None:
        """Apply ``plan``, starting the program if necessary. Raises ``DriverFailed`` or ``OSError``."""
        raise NotImplementedError

    # --- for the drivers --------------------------------------------------------------------------------------------

    async def _run(self, *arguments: str) -> None:
        """Run the external proxy's executable with the given arguments, and wait for it to exit.

        Raises ``DriverFailed`` if it fails.
        """
        result = await child_process.run(self._reactor, [self._executable, *arguments], PROGRAM_TIMEOUT_S)
        if not result.succeeded:
            raise DriverFailed(result.output)

    async def _launch(self, arguments: Sequence[str], ready: Callable[[], Awaitable[bool]]) -> None:
        """Start the program as a server and wait until it is ready. Raises ``DriverFailed``."""
        # setpriv makes it exit if the node is killed, which frees the port for the next node.
        wrapper = ["setpriv", "--pdeathsig", "TERM"] if child_process.find_executable("setpriv") else []
        command = [*wrapper, child_process.find_executable(self._executable) or self._executable, *arguments]
        program = self._program = child_process.start(self._reactor, command)
        program.ended.addCallback(self._program_ended, program)
        await self._wait_until(ready)

    async def _wait_until(self, ready: Callable[[], Awaitable[bool]]) -> None:
        deadline = self._reactor.seconds() + PROGRAM_TIMEOUT_S
        while not await ready():
            if self._program is None:
                raise DriverFailed(self.error)
            if self._reactor.seconds() > deadline:
                raise DriverFailed(f"it is not ready after {PROGRAM_TIMEOUT_S:g} s")
            await deferLater(self._reactor, POLL_S)

    # --- inside -----------------------------------------------------------------------------------------------------

    def _program_ended(self, result: child_process.ProcessResult, program: child_process.ChildProcess) -> None:
        if program is self._program:
            self._program = None
            self._fail(f"it has ended: {result.output}")

    def _fail(self, error: str) -> None:
        if error != self.error:
            log.error("{name} is out of sync with the proxy's table: {error}", name=self.name, error=error)
        self.error = error
        self._retry_at = self._reactor.seconds() + RETRY_S

    def _schedule_update(self) -> None:
        self._needs_update = True
        if not self._is_updating and not self._stopped:
            self._is_updating = True
            Deferred.fromCoroutine(self._apply_changes()).addErrback(
                lambda failure: log.failure("the proxy's driver", failure)
            )

    async def _apply_changes(self) -> None:
        try:
            await deferLater(self._reactor, 0)  # coalesce the steps of one table change
            while self._needs_update and not self._stopped:
                self._needs_update = False
                waiters, self._waiters = self._waiters, []
                try:
                    await self.apply(self._build_config())
                    self.error = ""
                except (DriverFailed, OSError) as error:
                    self._fail(str(error))
                finally:
                    for waiter in waiters:
                        waiter.callback(None)
        finally:
            self._is_updating = False
            waiters, self._waiters = self._waiters, []
            for waiter in waiters:
                waiter.callback(None)

    def _can_serve(self, route: config.Route, pool: config.Pool) -> bool:
        if route.allow or route.deny or route.https_only or pool.policy not in self.policies:
            return False
        if route.forward_prefix or route.rewrite_responses:
            return False
        if route.strip_prefix and route.path.count("/") > STRIP_SEGMENTS_MAX:
            return False
        return all(_is_socket_address(backend.address) for backend in pool.backends)

    def _build_config(self) -> DriverConfig:
        pools = {pool.name: pool for pool in self._proxy.table.pools}
        rules = self._build_rules(pools)
        used_pools = sorted({rule.pool for rule in rules} - {BUILTIN_POOL})
        return DriverConfig(
            rules=tuple(rules),
            pools={name: replace(pools[name], backends=()) for name in used_pools},
            servers={name: tuple(self._servers_in(name)) for name in used_pools},
            node=self._node_address(),
        )

    def _build_rules(self, pools: dict[str, config.Pool]) -> list[Rule]:
        """Return the rules for the current routes, highest rank first."""
        proxy = self._proxy
        routes = [(route, self._can_serve(route, pools[route.pool])) for route in proxy.table.routes]

        # Tunnels change often, so give them a rule only if a table route could capture their requests.
        table_hosts = {route.host for route in proxy.table.routes}
        for offer in proxy.dynamic_routes.values():
            if offer.route is None:
                continue
            is_wildcard = offer.route.host[:1] in ("", "*")
            if is_wildcard or table_hosts.intersection(matching_host_patterns(offer.route.host)):
                routes.append((offer.route, False))  # only the built-in proxy can serve a tunnel

        rules = []
        if proxy.options.acme is not None:
            rules.append(Rule(host="", prefix=CHALLENGE_PATH.rstrip("/"), pool=BUILTIN_POOL))
        for route, can_serve in sorted(routes, key=lambda pair: rank_of(pair[0]), reverse=True):
            host, prefix = host_and_path_of(route)
            if can_serve:
                rules.append(Rule(host, prefix, route.pool, route.strip_prefix))
            else:
                rules.append(Rule(host, prefix, BUILTIN_POOL))
        return rules

    def _servers_in(self, pool_name: str) -> Iterator[Server]:
        for backend in self._proxy.pools[pool_name].backends:
            yield Server(
                name=backend.sticky_id.decode(),
                address=backend.target.name,
                weight=backend.target.weight,
                share=backend.effective_weight,
                down=backend.down,
                draining=backend.draining,
            )


def _is_socket_address(address: str) -> bool:
    """Return whether ``address`` is a Unix socket or an IP address, which the external proxy can connect to itself."""
    if address.startswith(UNIX):
        return True
    if address.startswith((TUNNEL, PROCEDURE, MAJULA_NODE)):
        return False
    host = host_and_port(address)[0]
    return isIPAddress(host) or isIPv6Address(host)
