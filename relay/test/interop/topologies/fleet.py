"""Starts the processes of one topology, with every feature enabled."""

import asyncio
import contextlib
import json
import re
import shutil
import tempfile
import time
from pathlib import Path

import msgspec

from relay.admin.auth import hash_of
from relay.config import Config
from relay.config.auth import EVERYTHING
from relay.test.interop.topologies.endpoints import HOST, SECRET, Endpoint, WorkerEndpoint
from relay.test.support.paths import DOCS
from relay.test.support.polling import until, until_response, when_available
from relay.test.support.servers.broker_process import NatsProcess
from relay.test.support.servers.node_process import NodeProcess, mark_as_upgraded, merged
from relay.test.support.servers.recording_broker import RecordingBroker
from relay.test.support.servers.redis_cluster import RedisClusterProcesses
from relay.test.support.servers.redis_process import RedisProcess
from relay.util.ports import free_port

_REDIS_STORE = {"redis": {}, "store": {"kind": "redis"}}
_CLUSTER = {"cluster": {"name": "relay", "secret": SECRET, "profile": "wan"}}
TOPOLOGIES = {
    "one": {},
    "workers": {"workers": 4},
    "cluster": _CLUSTER,
    "cluster-one-group": {"cluster": {**_CLUSTER["cluster"], "data_groups": 1}},
    "cluster-workers": {**_CLUSTER, "workers": 2},
    "redis": _REDIS_STORE,
    "redis-cluster": _REDIS_STORE,
    "redis-workers": {**_REDIS_STORE, "workers": 2},
    "redis-messages": {"redis": {}},
    "mesh": {"mesh": {"secret": SECRET}},
    "bus": {"bus": {"kind": "nats", "servers": [f"{HOST}:4222"]}},
}
"""The settings that distinguish each topology. ``Fleet`` adds the addresses."""
SINGLE_NODE = ("one", "workers")
WITHOUT_KEYS = ("redis-messages", "mesh", "bus")
FOUNDERS = 3
APPLICATION = "relay.test.interop.topologies.application"
PERMISSIONS = msgspec.json.decode(msgspec.json.encode(EVERYTHING)) | {"call": ["**", "$raft.**", "$keys.**"]}


def settings_of(topology):
    """Return the settings of a topology, without addresses."""
    this_minute = time.strftime("%M %H * * *", time.gmtime())
    plugins = ["ShopPlugin", "BrakePlugin"] if "workers" in TOPOLOGIES[topology] else ["ShopPlugin"]
    return {
        "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": PERMISSIONS}]},
        "api": {"keys": [{"name": "test", "role": "admin", "realm": "", "hash": hash_of(SECRET)}]},
        "channels": [
            *({"pattern": f"{kind}.**", "history": {"kind": kind}} for kind in ("memory", "durable")),
            {"pattern": "lobby.**", "presence_grace_s": 600},
        ],
        "pushes": [{"pattern": "away.*", "inbox": "away"}],
        "limits": {"sessions_per_user_max": 2},
        "queues": [
            {"pattern": "once.*", "deliveries_max": 1},
            {"pattern": "strict.*", "deliveries_max": 1, "count_stops": True},
            {"pattern": "brief.*", "lease_s": 5},
        ],
        "schedules": [{"name": "due", "cron": this_minute, "queue": "jobs.due", "value": "due", "missed_s": 1800}],
        "rooms": {
            "classes": [f"{APPLICATION}:{name}" for name in ("Table", "Tournament", "Ticker", "Poker")],
        },
        "handlers": {"plugins": [f"{APPLICATION}:{name}" for name in plugins]},
        "proxy": {"pools": [{"name": "spare", "backends": [{"address": "tunnel:spare"}]}]},
        "tunnels": {
            "quotas": [{"users": ["one-tunnel"], "tunnels_max": 1}, {"users": ["one-byte"], "bytes_per_day_max": 1}],
            "drain_s": 2,
        },
        "direct": {"turn": {"addresses": [HOST], "allow": [HOST], "allocations_max": 100}},
        "files": {"directory": "files", "free_bytes_min": 0},
        "key_groups": [] if topology in WITHOUT_KEYS else [{"name": "orders"}, {"name": "tiny", "keys_max": 1}],
        **TOPOLOGIES[topology],
    }


def config_of(topology):
    return msgspec.convert(settings_of(topology), Config)


def install_line_protocol(directory):
    """Make the manual's example protocol available to a node that has ``directory`` on its Python path."""
    shutil.copy(DOCS / "examples/line-protocol/relay_line.py", directory)
    metadata = directory / "relay_line-1.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: relay-line\nVersion: 1\n")
    (metadata / "entry_points.txt").write_text("[relay.protocols]\nline = relay_line:SPEC\n")


class WebhookReceiver:
    """Collects events, but rejects those of the users in ``rejected_users``. It also serves as a tunnel's target."""

    def __init__(self):
        self.port = free_port()
        self.rejected_users = set()
        self._events_by_id = {}

    def events_of(self, user):
        return sorted(event["event"] for event in self._events_by_id.values() if event.get("user") == user)

    async def serve(self, reader, writer):
        with contextlib.closing(writer), contextlib.suppress(EOFError, ConnectionError):  # Nodes get killed.
            headers = await reader.readuntil(b"\r\n\r\n")
            length = re.search(rb"(?i)content-length: *([1-9]\d*)", headers)
            events = json.loads(await reader.readexactly(int(length[1])))["events"] if length else []

            status = 500
            if not any(event.get("user") in self.rejected_users for event in events):
                status = 200
                self._events_by_id.update((event["id"], event) for event in events)
            writer.write(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\nConnection: close\r\n\r\n" % status)


class Fleet:
    """A running deployment. ``a``, ``b`` and ``c`` lead to different processes, if there are several."""

    def __init__(self, topology, cleanup):
        self.topology = topology
        self.nodes = []
        self.webhook = WebhookReceiver()
        self.broker = RecordingBroker()
        self.reserved_port = free_port()
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="relay-fleet-")))
        self.cleanup = cleanup
        self._settings = settings_of(topology)
        self._link_ports = [free_port() for _ in range(FOUNDERS)]

    @property
    def endpoints(self):
        return self.a, self.b, self.c

    async def start(self):
        server = await asyncio.start_server(self.webhook.serve, HOST, self.webhook.port)
        self.cleanup.callback(server.close)
        server = await asyncio.start_server(self.broker.serve, HOST, self.broker.port)
        self.cleanup.callback(server.close)
        bridge = self.broker.section(
            {"name": "forwarded", "channel": "durable.forwarded.*"},
            {"name": "users", "events": {"user_online": "online", "user_offline": "offline"}},
        )
        webhook = {
            "name": "test",
            "url": f"http://{HOST}:{self.webhook.port}/",
            "secret": SECRET,
            "events": ["session_started", "session_ended", "user_online", "user_offline", "offline_message"],
            "retry_s_max": 1,
        }
        shared = {"webhooks": [webhook], "files": {"directory": str(self.directory / "files")}, **self._start_broker()}
        self._settings = merged(self._settings, shared | {"bridges": [bridge]})
        self._settings["tunnels"]["quotas"].append({"users": ["fixed-port"], "ports": [self.reserved_port]})

        if self.topology in SINGLE_NODE:
            self.a = self.b = self.c = await self.add_node()
        else:
            self.a, self.b, self.c = await asyncio.gather(*(self.add_node() for _ in range(FOUNDERS)))
            await self.wait_until_well()
        if "workers" in self._settings:
            self.a, self.b, self.c = [await self.worker(endpoint.node, pid) for endpoint, pid in self._choose_pids()]

    async def start_again(self, *nodes):
        """Start nodes that have ended, by default all, and point the endpoints at the new processes."""
        await asyncio.gather(*(asyncio.to_thread(node.start) for node in nodes or self.nodes))
        for endpoint, pid in self._choose_pids():
            endpoint.pid = pid
        if self.topology not in SINGLE_NODE:
            await self.wait_until_well()

    def _choose_pids(self):
        """Pair each endpoint with a process of its node."""
        a, b, c = self.endpoints
        if "workers" in self._settings:
            return [(a, a.node.child_pids()[0]), (b, b.node.child_pids()[-1]), (c, c.node.pid)]
        return [(endpoint, endpoint.node.pid) for endpoint in self.endpoints]

    async def wait_until_well(self):
        await self.wait_for_links()
        await until_response(lambda: self.a.api("cluster.status"), lambda status: status["well"])
        await when_available(lambda: self.b.history("durable.probe"))

    async def worker(self, node, pid):
        return await WorkerEndpoint(Endpoint(node, self.cleanup), pid).start()

    async def number_of(self, endpoint):
        """Return the value of ``node`` with which admin requests address the endpoint's node."""
        if self.topology in SINGLE_NODE:
            return ""
        return next(node["node"] for node in (await endpoint.api("cluster.show"))["nodes"] if node["here"])

    async def add_node(self, learner=0, node_id="", data=""):
        """Start a node with the directory ``data`` or an empty one, and return as soon as it reports that it is ready.

        ``learner`` is the number of a cluster node that waits for an operator to add it.
        """
        index = len(self.nodes)
        own_settings = {"node_name": f"node-{index}", "tunnels": {"interface": f"127.0.0.{index + 1}"}}
        node = NodeProcess(merged(self._settings, own_settings | self._link_settings(index, learner)))
        if data:
            node.config["data"] = data
        if index < FOUNDERS or node_id:
            mark_as_upgraded(node.config["data"], node_id)
        self.nodes.append(node)
        self.cleanup.push_async_callback(asyncio.to_thread, node.close)
        web, visitors = node.config["listeners"]
        web["protocols"] = ["relay", "mqtt", "http", "websocket", "line", "wamp"]
        visitors["protocols"] = ["proxy"]
        node.config["listeners"].append({"name": "stun", "address": f"udp:{HOST}:{free_port()}", "transport": "stun"})
        install_line_protocol(node.folder)

        await asyncio.to_thread(node.start)
        return Endpoint(node, self.cleanup)

    async def wait_for_links(self):
        async def are_linked():
            views = [await endpoint.api("cluster.show") for endpoint in self.endpoints]
            return all(sum(node["up"] for node in view["nodes"]) >= FOUNDERS for view in views)

        await until(are_linked, "the nodes to link", interval_s=0.2)

    def _start_broker(self):
        if self.topology == "bus":
            return {"bus": self._start_server(NatsProcess()).section}
        if self.topology == "redis-cluster":
            cluster = self._start_server(RedisClusterProcesses(replicas=False))
            return {"redis": {"address": cluster.primaries[0].address}}
        if "redis" in self._settings:
            return {"redis": {"address": self._start_server(RedisProcess()).address}}
        return {}

    def _start_server(self, server):
        self.cleanup.callback(server.close)
        server.start()
        return server

    def _link_settings(self, index, learner):
        port = self._link_ports[index] if index < FOUNDERS else free_port()
        listen = f"tcp:{port}:interface={HOST}"
        seeds = [f"{HOST}:{seed_port}" for seed_port in self._link_ports]
        if "mesh" in self._settings:
            return {"mesh": {"listen": listen, "find": seeds}}
        if "cluster" not in self._settings:
            return {}
        if index >= FOUNDERS and not learner:
            return {"cluster": {"listen": listen, "find": seeds}}
        peers = [{"node": number, "address": f"tcp:{seed}"} for number, seed in enumerate(seeds, 1)]
        if learner:
            peers.append({"node": learner, "address": f"tcp:{HOST}:{port}", "voter": False})
        return {"cluster": {"listen": listen, "node": learner or index + 1, "peers": peers}}
