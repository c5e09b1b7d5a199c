"""Starts the nodes and the long-lived programs of one topology, and gives them a round of work."""

import asyncio
import contextlib
import copy
import functools
import itertools
import json
import sys

from relay.bench.certificates import make_certificate
from relay.client.aio import connect
from relay.test.campaigns.ageing import programs
from relay.test.campaigns.ageing.activities import CATALOG_BYTES, TIMEOUT_S, VISITS, Tally
from relay.test.campaigns.ageing.caches import KEY_LIMITS
from relay.test.interop.topologies.endpoints import HOST, Endpoint, token_for
from relay.test.interop.topologies.fleet import TOPOLOGIES, Fleet
from relay.test.support.polling import holds_within
from relay.test.support.servers.node_process import NodeProcess, inherited, merged
from relay.test.support.servers.server_process import ServerProcess
from relay.util.ports import free_port

APPLICATION = "relay.test.campaigns.ageing.application"
START_S = 300
QUEUES = ("jobs.plugin", "jobs.client", "jobs.worker")
SETTINGS = {
    "handlers": {"plugins": [f"{APPLICATION}:ShopPlugin"]},
    "rooms": {"classes": [f"{APPLICATION}:Race"]},
    "channels": [
        {"pattern": "durable.*", "history": {"kind": "durable", "age_s_max": 30}},
        {"pattern": "news.*", "history": {"kind": "memory", "age_s_max": 30}},
    ],
    "queues": [{"pattern": "**", "result_ttl_s": 60, "deliveries_max": 2, "backoff_s_min": 0.1}],
    "timing": {"presence_grace_s": 3},
    "store": {"channel_idle_s": 60, "users_max": 100, "cache_bytes": 256 << 10},
    "api": {"log_lines_max": 50, "refusals_max": 20},
    "tunnels": {"quotas": []},
}
"""Retention is short and caches are small, so that all that is bounded reaches its bound early in the run."""
SETTINGS_BY_TOPOLOGY = {
    "one": {},
    "cluster": {"cluster": {"snapshot_log_bytes": 64 << 10, "keys": KEY_LIMITS}},
    "redis": {"redis": {"keys": KEY_LIMITS}},
}


async def _serve_catalog(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):  # Some visitors leave early.
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.0 200 OK\r\nContent-Length: %d\r\n\r\n" % CATALOG_BYTES + bytes(CATALOG_BYTES))


class Site(Fleet):
    """A deployment with its programs. Each node serves all protocols on ``web``, and with TLS on ``stream``.

    Attributes:
        processes: The processes to measure, by name.
    """

    def __init__(self, topology, cleanup):
        super().__init__(topology, cleanup)
        self.processes = {}
        self.tally = Tally()
        self.certificate, self._key = make_certificate(str(self.directory))
        self._supplier_port = free_port()
        access = {section: self._settings[section] for section in ("auth", "api")}
        layers = (access, TOPOLOGIES[topology], copy.deepcopy(SETTINGS), SETTINGS_BY_TOPOLOGY[topology])
        self._settings = functools.reduce(merged, layers)

    async def start(self):
        """Start all processes, and wait until every activity has worked."""
        supplier = await asyncio.start_server(_serve_catalog, HOST, self._supplier_port)
        self.cleanup.callback(supplier.close)
        await super().start()
        for name in programs.PROGRAMS:
            self._start_program(name)
        token = functools.partial(token_for, "campaign")
        self._client = await connect(self.nodes[0].websocket, token=token, keep_trying=True)
        self.cleanup.push_async_callback(self._client.close)

        self._round_numbers = itertools.count()
        is_working = await holds_within(START_S, self._try_round, interval_s=1)
        assert is_working, self.tally.last_errors

    async def _try_round(self):
        self.tally = Tally()
        await self.run_round()
        return not self.tally.failures

    async def add_node(self):
        index = len(self.nodes)
        own_settings = {"tunnels": {"interface": f"127.0.0.{index + 1}"}, **self._link_settings(index, learner=0)}
        node = NodeProcess(merged(self._settings, own_settings))
        node.wait_s = START_S
        node.environment["SUPPLIER_URL"] = f"http://{HOST}:{self._supplier_port}"
        for listener in node.config["listeners"]:
            listener["protocols"] = ["relay", "http", "websocket", "mqtt", "wamp", "centrifuge"]
            listener["mqtt"] = {"session_s_max": 60}
        node.config["listeners"][-1]["tls"] = {"certificate": self.certificate, "key": self._key}

        self.nodes.append(node)
        self.processes[f"{self.topology}/node{index + 1}"] = node
        self.cleanup.push_async_callback(asyncio.to_thread, node.close)
        await asyncio.to_thread(node.start)
        return Endpoint(node, self.cleanup)

    def _start_program(self, name):
        settings = {
            "urls": [f"tls://{HOST}:{node.stream}" for node in self.nodes],
            "api_url": self.nodes[0].page,
            "certificate": self.certificate,
            "supplier_port": self._supplier_port,
            "tunnel_port": self.reserved_port,
        }
        process = ServerProcess(name)
        self.processes[f"{self.topology}/{name}"] = process
        self.cleanup.callback(process.close)
        process.spawn([sys.executable, "-m", programs.__name__, name, json.dumps(settings)], inherited())

    async def run_round(self):
        """Do every activity once, on the next node."""
        for name, process in self.processes.items():
            assert process.running, f"{name} has exited:\n{process.log[-4000:]}"

        number = next(self._round_numbers)
        index = number % len(self.nodes)

        async def ask_resident(procedure, value):
            await self._client.call(f"resident{index}.{procedure}", value, timeout_s=TIMEOUT_S)

        work = {visit.__name__: visit(self, self.nodes[index], number) for visit in VISITS}
        work["use_services"] = ask_resident("use_services", number)
        for queue in QUEUES:
            work[queue] = ask_resident("follow_job", {"queue": queue, "number": number})
        await asyncio.gather(*(self.tally.attempt(name, each) for name, each in work.items()))
