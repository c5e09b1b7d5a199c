"""The part of the model for the passwords of HTTP tunnels (networking.md).

Clients on any node open, share and take over one name. Visitors keep their connections across these changes.
"""

import asyncio
import contextlib
import json
from functools import partial
from ipaddress import IPv4Address

from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from relay.client.aio import ClientOptions, connect
from relay.client.tunnels.tunnels import Tunnels
from relay.errors import Conflict
from relay.test.support.access.comparison import Disagreement, serial_numbers
from relay.test.support.access.keys import NoApplication
from relay.test.support.access.nodes import Nodes
from relay.test.support.access.sites.leaks import Outputs, Secrets
from relay.test.support.access.sites.logins import hash_of
from relay.test.support.access.sites.nodes import READ_KEYS
from relay.test.support.access.sites.world import SECRET_MARKER
from relay.test.support.access.strategies import choice, numbers
from relay.test.support.fixtures.protected_site import (
    HOST,
    POOL_HOST,
    TUNNEL_HOST,
    RecordingSite,
    read_status,
    request,
    serve_tunnels,
    status_of,
)
from relay.test.support.polling import TIMEOUT_S, until_response

GUESSES_MAX = 10
PASSWORDS = (f"{SECRET_MARKER}-first", f"{SECRET_MARKER}-first:größer", "")
OPTIONS = ClientOptions(connect_timeout_s=TIMEOUT_S, request_timeout_s=TIMEOUT_S)
passwords = choice(*PASSWORDS)
offers = choice(*PASSWORDS, None)
hosts = choice(TUNNEL_HOST, POOL_HOST)
balances = choice("round_robin", "round_robin", "alone")


class TunnelNodes(Nodes):
    def __init__(self, topology, python):
        super().__init__(NoApplication(), topology, python)
        self._is_started = False
        keys = [
            {"name": f"reader-{realm}", "role": "read", "realm": realm, "hash": hash_of(key)}
            for realm, key in READ_KEYS.items()
        ]
        for node in self._nodes:
            serve_tunnels(node)
            node.config["api"] = node.config["api"] | {"keys": [*node.config["api"]["keys"], *keys]}

    def __iter__(self):
        return iter(self._nodes)

    def start_once(self):
        if not self._is_started:
            self._restart()
            self._is_started = True


class TunnelMachine(RuleBasedStateMachine):
    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.nodes.start_once()
        self.runner = asyncio.Runner()
        self.cleanup = contextlib.AsyncExitStack()
        self.site = self.run(self.cleanup.enter_async_context(RecordingSite()))
        self.password = self.balance = None
        self.connections = {}
        self.secrets = Secrets()
        self.outputs = Outputs(self.nodes)
        self.outputs.start_traces()

    def run(self, coroutine):
        return self.runner.run(asyncio.wait_for(coroutine, TIMEOUT_S))

    def teardown(self):
        with self.runner, contextlib.closing(self.outputs):
            listing = json.dumps(self.nodes.operate("tunnel.list"))
            self.run(self.cleanup.aclose())
            for node in self.nodes:
                self.run(until_response(partial(status_of, node, request()), lambda status: status == 404))
            for place, text in [("the list", listing), *self.outputs.read_traces(), *self.outputs.read_logs()]:
                if self.secrets.find_in(text):
                    raise Disagreement(f"a tunnel's password appears in {place}", text)

    @initialize(node=numbers, password=passwords, balance=balances)
    def open_first(self, node, password, balance):
        self.expose(node, password, balance)

    @rule(node=numbers, password=passwords, balance=balances)
    def expose(self, node, password, balance):
        exposure = self.site.exposure(password=password, balance=balance)
        if password:
            self.secrets.add(exposure.wanted().hashed_password, "a password's hash")
        is_opened = self.run(self.try_to_open(self.nodes[node], exposure))

        may_open = self.balance is None or balance == "alone" or (password, balance) == (self.password, self.balance)
        self.compare("tunnel's client", is_opened, may_open, is_allowed=is_opened)
        if is_opened:
            self.password = password
            self.balance = balance

    @rule(node=numbers, host=hosts, offered=st.lists(offers, min_size=1, max_size=4))
    def send_pipelined_requests(self, node, host, offered):
        statuses = self.run(self.exchange(self.nodes[node], [request(password, host) for password in offered]))
        for password, status in zip(offered, statuses, strict=True):
            expected = 200 if self.admits(password) else 401
            self.compare(f"request to {host}", status, expected, is_allowed=status == 200)
        self.check_service(statuses.count(200))

    @rule(node=numbers, host=hosts, password=offers)
    def open_websocket(self, node, host, password):
        status = self.run(status_of(self.nodes[node], request(password, host, is_websocket=True)))
        self.compare("WebSocket to a tunnel", status, 101 if self.admits(password) else 401, is_allowed=status == 101)
        self.check_service(int(status == 101))

    @precondition(lambda self: self.password)
    @rule(node=numbers, host=hosts)
    def guess(self, node, host):
        stranger = str(IPv4Address("127.1.0.0") + next(serial_numbers))
        guesses = [*map(str, range(GUESSES_MAX)), self.password]
        statuses = [self.run(status_of(self.nodes[node], request(guess, host), stranger)) for guess in guesses]
        self.compare("password after guesses", statuses, [401] * GUESSES_MAX + [429], is_allowed=200 in statuses)

        status = self.run(status_of(self.nodes[node], request(self.password, host)))
        self.compare("password after guesses", status, 200, is_allowed=status == 200)
        self.check_service(1)

    def admits(self, offered):
        return not self.password or offered == self.password

    def compare(self, question, answer, expected, is_allowed):
        self.search.counts[question, "allowed" if is_allowed else "refused"] += 1
        if answer != expected:
            raise Disagreement(f"{question}: {answer} instead of {expected}", f"{self.password!r}, {self.balance}")

    def check_service(self, admitted):
        requests = self.site.requests
        if len(requests) != admitted:
            raise Disagreement("the service got other requests than the admitted ones", str(requests))
        if self.password and b"authorization" in b"".join(requests).lower():
            raise Disagreement("the service got the tunnel's password", str(requests))
        requests.clear()

    async def try_to_open(self, node, exposure):
        client = await self.cleanup.enter_async_context(await connect(node.tcp, user="ann", options=OPTIONS))
        tunnels = await self.cleanup.enter_async_context(Tunnels(client))
        try:
            await tunnels.expose(exposure)
        except Conflict:
            return False
        return True

    async def exchange(self, node, requests):
        if node not in self.connections:
            _, writer = self.connections[node] = await asyncio.open_connection(HOST, node.edge)
            self.cleanup.callback(writer.close)
        reader, writer = self.connections[node]
        writer.write(b"".join(requests))
        return [await read_status(reader) for _ in requests]
