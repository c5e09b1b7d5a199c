"""Starts relay and its peers as they would be deployed, for the production comparison.

Each server has a ``wss`` listener and a plain ``tcp`` one, as far as its rows need them, and authenticates clients on
both. All listen only on loopback and share the server core.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import http.server
import json
import re
import secrets
import shutil
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from typing import Any

import attrs
import credentials
import peers

from relay.bench.certificates import make_certificate
from relay.bench.load import LoadFailed
from relay.bench.server import START_S, Server, running_process, temp_directory
from relay.test.support.servers import npm
from relay.test.support.servers.conda import conda_prefix
from relay.util.ports import free_port
from relay.util.version import installed_version

ROOT = Path(__file__).parent.parent
LOCAL = "127.0.0.1"
RATE_LIMIT = 10_000_000
"""Frames per second for each session. The limit is enforced but never reached."""
MQTT_USERS = 100
KEY_GROUP = "1"
RELAY_DIALECTS = {"wss": "relay-json-sdk", "ws": "relay-json-sdk", "tcp": "relay-sdk"}
HISTORY_MESSAGES = 100
WEB_HISTORY_MESSAGES = 20
"""The length of the histories in the rows that compare deployments, which must fill 200 of them first."""
HISTORY_S = 3600
ROOM_STREAM = {
    "name": "rooms",
    "subjects": ["durable.room.>"],
    "storage": "file",
    "max_msgs_per_subject": WEB_HISTORY_MESSAGES,
    "max_age": HISTORY_S * 10**9,
    "republish": {"src": "durable.room.>", "dest": "room.>"},
}
"""A JetStream stream that does the work of relay's durable rooms. It delivers each message once that is stored."""
SYNCED = "sync_interval: always"
API_KEY = "relay_" + secrets.token_urlsafe(32)
API_KEYS = [{"name": "bench", "role": "publish", "hash": "sha256$" + hashlib.sha256(API_KEY.encode()).hexdigest()}]
PEER_PROGRAMS = ROOT / "bench" / "peers"
SHOP_OPTIONS: dict[str, object] = {"channel": "room", "procedure": "shop.bill", "expect": '"total":20.95'}
WORKER_ARGUMENTS = {
    "relay": ["-c", "from python_jobs import run_worker; run_worker()"],
    "celery": ["-m", "celery", "--app=python_jobs", "worker", "--concurrency=8", "--loglevel=warning"],
    "dramatiq": ["-m", "dramatiq", "python_jobs", "--processes=1", "--threads=8"],
}
WS_PACKAGE = {"ws": "8.23.4"}
JOB_PACKAGES = {"bullmq": "6.9.0", "ioredis": "6.2.0", **WS_PACKAGE}
COLYSEUS_PACKAGES = {
    "@colyseus/better-call": "1.3.3",
    "@colyseus/core": "0.18.17",
    "@colyseus/schema": "5.0.34",
    "@colyseus/sdk": "0.18.4",
    "@colyseus/ws-transport": "0.18.4",
    "express": "5.3.0",
    "zod": "4.6.7",
    **WS_PACKAGE,
}
COLYSEUS_NODE = "nodejs=26.10.0"
"""The package from conda-forge that runs Colyseus, which needs a later Node.js than relay's client does."""
GAME_PLAYERS = str(PEER_PROGRAMS / "game_players.mjs")


@attrs.frozen
class Deployment:
    """One server, or the nodes of a cluster.

    Attributes:
        dialects: The load generator's dialect for each transport.
        ca: The path of the servers' certificate.
        issue: Returns a user's token, or is None if clients are anonymous.
        stores: The servers that hold its data. Their CPU time counts too.
        options: Further options for the load generator.
        companions: Its other processes, such as a job worker. Their CPU time counts too.
        client: A program to run instead of ``bench/load``.
    """

    name: str
    version: str
    servers: Sequence[Server]
    dialects: dict[str, str]
    ca: str = ""
    issue: credentials.Issue | None = None
    stores: Sequence[Server] = ()
    options: dict[str, object] = attrs.field(factory=dict)
    companions: Sequence[Server] = ()
    client: Sequence[str] = ()

    def address(self, transport: str) -> str:
        """Return the URLs of all nodes, joined by commas."""
        return ",".join(server.addresses[transport] for server in self.servers)


def wait_until(condition: Callable[[], object], what: str) -> None:
    """Poll until ``condition`` is true. Raises ``LoadFailed`` after ``START_S``."""
    deadline = time.monotonic() + START_S
    while not condition():
        if time.monotonic() > deadline:
            raise LoadFailed(f"timed out waiting for {what}")
        time.sleep(0.01)


def open_url(url: str) -> Any:
    """Send a GET request directly, even if the environment names a proxy."""
    return urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=START_S)


def responds(url: str) -> bool:
    """Return whether a GET request succeeds."""
    try:
        open_url(url).close()
    except OSError:
        return False
    return True


# --- relay ------------------------------------------------------------------------------------------------------------


def relay_command(source: Path, config: Path) -> list[str]:
    """Return the command that runs a node from any checkout, with the plugins in ``bench/peers`` on the path."""
    path = f"PYTHONPATH={source}:{PEER_PROGRAMS}"
    twistd = str(Path(sys.executable).with_name("twistd"))
    return ["env", path, sys.executable, twistd, "--nodaemon", "--pidfile=", "relay", f"--config={config}"]


@contextlib.contextmanager
def relay(
    nodes: int = 1,
    production: bool = True,
    source: Path = ROOT,
    is_mesh: bool = False,
    colocates_leaders: bool = False,
    data_groups: int = 0,
    mqtt: Mapping[str, object] | None = None,
    **sections: Any,
) -> Iterator[Deployment]:
    """Run relay with default settings, apart from its listeners and two kinds of history.

    Args:
        production: Whether to require tokens and enforce a rate limit. Without them, this is the plain case.
        source: The checkout to run.
        is_mesh: Whether several nodes form a mesh instead of a cluster.
        colocates_leaders: Whether a cluster keeps its leaders on one node. A revision without that option ignores it.
        data_groups: A cluster's number of data groups, or 0 for the default. A revision without that option ignores it.
        mqtt: The MQTT settings of the listener ``tcp``.
        sections: Further sections of the configuration.
    """
    is_colocated = colocates_leaders and (source / "relay/cluster/multiraft/colocation.py").exists()
    has_data_groups = data_groups and "data_groups" in (source / "relay/config/cluster.py").read_text("utf-8")
    issuer = credentials.RelayIssuer()
    links = {number: free_port() for number in range(1, nodes + 1)}
    with ExitStack() as stack:
        shared = stack.enter_context(temp_directory())
        certificate, key = make_certificate(str(shared))
        servers = []
        for number, link in links.items():
            directory = stack.enter_context(temp_directory())
            listeners = {
                "wss": {
                    "protocols": ["http", "websocket", "centrifuge"],
                    "tls": {"certificate": certificate, "key": key},
                },
                "tcp": {"protocols": ["relay", "mqtt"], "mqtt": mqtt or {}},
                "ws": {"protocols": ["http", "websocket"]},
                "http": {"protocols": ["admin"]},
            }
            if "tunnels" in sections:
                listeners["tls"] = {"protocols": ["relay"], "tls": {"certificate": certificate, "key": key}}
                listeners["proxy"] = {"protocols": ["proxy"]}
            ports = {name: free_port() for name in listeners}
            config = {
                "data": str(directory / "data"),
                "listeners": [
                    {"name": name, "address": f"tcp:{port}:interface={LOCAL}", **listeners[name]}
                    for name, port in ports.items()
                ],
                "channels": [
                    {"pattern": "durable.**", "history": {"kind": "durable", "messages_max": 10_000}},
                    {"pattern": "memory.**", "history": {"kind": "memory"}},
                ],
                "timing": {"drain_s": 0.0, "unready_s": 0.0, "handover_s": 0.0, "close_timeout_s": 0.2},
                "log": {"level": "warn"},
                **sections,
            }
            if production:
                config.setdefault("auth", issuer.settings(shared))
                config.setdefault("limits", {"frames_per_s_max": RATE_LIMIT})
            if is_mesh:
                others = [f"{LOCAL}:{port}" for port in links.values() if port != link]
                config["mesh"] = {"listen": f"tcp:{link}:interface={LOCAL}", "find": others, "secret": "b" * 32}
            elif nodes > 1 and "redis" not in sections:
                config["cluster"] = {
                    "name": "bench",
                    "node": number,
                    "listen": f"tcp:{link}:interface={LOCAL}",
                    "peers": [{"node": node, "address": f"tcp:{LOCAL}:{port}"} for node, port in links.items()],
                    "secret": "b" * 32,
                }
                if is_colocated:
                    config["cluster"]["leaders"] = "colocated"
                if has_data_groups:
                    config["cluster"]["data_groups"] = data_groups
            (directory / "relay.json").write_text(json.dumps(config))
            urls = {name: f"{name}://{LOCAL}:{port}" + "/ws" * name.startswith("ws") for name, port in ports.items()}
            command = relay_command(source, directory / "relay.json")
            servers.append(stack.enter_context(Server(command, urls, directory, pinned="workers" not in sections)))
        for server in servers:
            wait_until(functools.partial(responds, server.addresses["http"] + "/readyz"), "relay to be ready")
        if is_colocated:
            wait_until(lambda: any(map(_leads_all_groups, servers)), "the leaders to gather on one node")
        issue = issuer.token if production else None
        yield Deployment("relay", installed_version(), servers, RELAY_DIALECTS, certificate, issue)


def _leadership(server: Server) -> dict[str, bool]:
    """Return whether a relay node leads each of its Raft groups, by the group's number."""
    with open_url(server.addresses["http"] + "/metrics") as response:
        text = response.read().decode()
    samples = re.findall(r'^relay_cluster_group_leading{.*group="(\d+)".*} (\S+)$', text, re.MULTILINE)
    return {group: float(value) > 0 for group, value in samples}


def _leads_all_groups(server: Server) -> bool:
    leadership = _leadership(server)
    return len(leadership) > 1 and all(leadership.values())


def describe_leaders(cluster: Deployment) -> str:
    """Say how many of the data groups each node of a relay cluster leads, as in "2-1-0"."""
    counts = []
    for server in cluster.servers:
        leadership = _leadership(server)
        del leadership[KEY_GROUP]
        counts.append(sum(leadership.values()))
    return "-".join(map(str, counts))


def room_histories(kind: str, messages: int = WEB_HISTORY_MESSAGES) -> list[dict[str, Any]]:
    """Return the section ``channels`` that gives every room a history."""
    return [{"pattern": "room.**", "history": {"kind": kind, "messages_max": messages, "age_s_max": HISTORY_S}}]


@contextlib.contextmanager
def relay_on_redis(
    redis: Server, nodes: int, production: bool = True, history_messages: int = HISTORY_MESSAGES, source: Path = ROOT
) -> Iterator[Deployment]:
    """Run nodes that keep their state in ``redis``. Every room has a history, unless ``history_messages`` is 0."""
    sections = {
        "store": {"kind": "redis"},
        "redis": {"address": redis.addresses["tcp"].replace("//", ""), "prefix": f"relay{secrets.token_hex(2)}"},
        "channels": room_histories("durable", history_messages) if history_messages else [],
    }
    start = relay_beside_centrifugo if production else functools.partial(relay, production=False)
    with start(nodes, source=source, **sections) as deployment:
        yield attrs.evolve(deployment, stores=[redis])


@contextlib.contextmanager
def relay_for_jobs(redis: Server, nodes: int) -> Iterator[Deployment]:
    """Run the plain case on ``redis``, for ``peers/job_clients.mjs``."""
    with relay_on_redis(redis, nodes, production=False) as deployment:
        yield attrs.evolve(deployment, options={"modules": npm.packages(JOB_PACKAGES)})


def relay_with_rules() -> AbstractContextManager[Deployment]:
    """Run relay with tokens and several channel rules. A rate limit would add the same cost to both sides of a row."""
    rules: list[dict[str, Any]] = [{"pattern": f"other{index}.**", "echo": False} for index in range(5)]
    rules.append({"pattern": "room.history.**", "history": {"kind": "memory"}})
    return relay(channels=rules, limits={})


@contextlib.contextmanager
def relay_beside_centrifugo(nodes: int = 1, **sections: Any) -> Iterator[Deployment]:
    """Run relay with the credentials that Centrifugo gets: HS256 tokens, and a key for publishing over HTTP."""
    secret = secrets.token_hex(32)
    permissions = credentials.PERMISSIONS | {"presence": ["room.**"]}
    auth = {"jwt": [{"algorithms": ["HS256"], "secret": secret, "permissions": permissions}]}
    with relay(nodes, auth=auth, api={"keys": API_KEYS}, **sections) as deployment:
        yield attrs.evolve(deployment, issue=functools.partial(credentials.hs256_token, secret))


@contextlib.contextmanager
def relay_for_centrifuge(source: Path = ROOT) -> Iterator[Deployment]:
    """Run relay for Centrifuge clients. Every channel has presence and an in-memory history."""
    with relay_beside_centrifugo(source=source, channels=room_histories("memory", HISTORY_MESSAGES)) as deployment:
        address = deployment.address("wss").removesuffix("/ws") + "/connection/websocket"
        yield attrs.evolve(deployment, dialects={"wss": "centrifuge"}, options={"address": address})


def relay_with_plugin(name: str, production: bool, source: Path = ROOT) -> AbstractContextManager[Deployment]:
    """Run relay with a plugin from ``bench/peers/relay_plugins.py``."""
    return relay(production=production, source=source, handlers={"plugins": [f"relay_plugins:{name}"]})


@contextlib.contextmanager
def relay_with_sampling() -> Iterator[Deployment]:
    """Run the plain case with OpenTelemetry at its default sampling rate, and a collector that discards the spans."""
    exported = threading.Event()

    class Collector(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            exported.set()
            self.send_response_only(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with http.server.HTTPServer((LOCAL, 0), Collector) as collector:
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        try:
            tracing = {"url": f"http://{LOCAL}:{collector.server_port}/v1/traces"}
            with relay(production=False, tracing=tracing) as deployment:
                yield deployment
        finally:
            collector.shutdown()
    if not exported.is_set():
        raise LoadFailed("relay exported no spans, so the cost of tracing was not measured")


@contextlib.contextmanager
def relay_with_live_trace() -> Iterator[Deployment]:
    """Run the plain case with an open live trace of a channel that the load does not use."""
    with (
        relay(production=False, api={"this_machine": "read"}) as deployment,
        open_url(deployment.address("http") + "/api/v1/trace?channel=other"),
    ):
        yield deployment


# --- peers ------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def nats(
    nodes: int = 1, jetstream: str | None = None, production: bool = True, stream: Mapping[str, object] = peers.STREAM
) -> Iterator[Deployment]:
    """Run nats-server in operator mode, with monitoring. Routes use TLS, because relay's links are encrypted too.

    Args:
        jetstream: If not None, enables JetStream with these further settings, and creates ``stream`` with a replica on
            every node.
        production: Whether to require tokens, and to use TLS on routes.
    """
    program = peers.go_program("github.com/nats-io/nats-server/v2", peers.NATS)
    operator = credentials.NatsOperator()
    routes = [f"{LOCAL}:{free_port()}" for _ in range(nodes)]
    with ExitStack() as stack:
        certificate, key = make_certificate(str(stack.enter_context(temp_directory())))
        tls = f'cert_file: "{certificate}", key_file: "{key}", timeout: 10'
        authentication = operator.settings(jetstream is not None) if production else ""
        servers = []
        for number, route in enumerate(routes):
            directory = stack.enter_context(temp_directory())
            hosts = {name: f"{LOCAL}:{free_port()}" for name in ("wss", "tcp", "http")}
            lines = [
                f'server_name: n{number}\nlisten: "{hosts["tcp"]}"\nhttp: "{hosts["http"]}"',
                f'websocket {{ listen: "{hosts["wss"]}", tls {{ {tls} }} }}',
                authentication,
            ]
            if nodes > 1:
                others = json.dumps([f"nats://{other}" for other in routes if other != route])
                secured = f'tls {{ {tls}, ca_file: "{certificate}" }}' if production else ""
                lines.append(f'cluster {{ name: bench, listen: "{route}", routes: {others}, {secured} }}')
            if jetstream is not None:
                lines.append(f'jetstream {{\nstore_dir: "{directory}"\n{jetstream}\n}}')
            (directory / "nats.conf").write_text("\n".join(lines) + "\n")
            urls = {name: f"{name}://{host}" for name, host in hosts.items()}
            servers.append(stack.enter_context(Server([str(program), "-c", "nats.conf"], urls, directory)))
        for server in servers:
            wait_until(functools.partial(_has_routes, server, nodes - 1), "nats-server's routes")
            wait_until(functools.partial(responds, server.addresses["http"] + "/healthz"), "nats-server to be healthy")
        if jetstream is not None:
            wait_until(lambda: _create_stream(servers[0], operator.admin_token(), stream, nodes), "JetStream's stream")
        name = "nats-server" if jetstream is None else "JetStream"
        dialects = {"wss": "nats", "tcp": "nats"}
        yield Deployment(name, peers.NATS, servers, dialects, certificate, operator.token if production else None)


@contextlib.contextmanager
def jetstream_for_rooms() -> Iterator[Deployment]:
    """Run three nodes of synced JetStream with ``ROOM_STREAM``."""
    with nats(nodes=3, jetstream=SYNCED, stream=ROOM_STREAM) as deployment:
        yield attrs.evolve(deployment, options={"store-prefix": "durable."})


def _has_routes(server: Server, others: int) -> bool:
    with open_url(server.addresses["http"] + "/routez") as response:
        return len({route["remote_id"] for route in json.load(response)["routes"]}) == others


def _create_stream(server: Server, token: str, stream: Mapping[str, object], replicas: int) -> bool:
    """Create the stream. Return False if JetStream is not ready yet, and raise ``LoadFailed`` for other errors."""
    body = json.dumps({**stream, "num_replicas": replicas})
    request = f"PUB $JS.API.STREAM.CREATE.{stream['name']} created {len(body)}\r\n{body}"
    with socket.create_connection((LOCAL, int(server.addresses["tcp"].rpartition(":")[2])), 3) as connection:
        connect = json.dumps({"verbose": False, "jwt": token})
        connection.sendall(f"CONNECT {connect}\r\nSUB created 1\r\n{request}\r\n".encode())
        try:
            response = next((line for line in connection.makefile() if line.startswith(("{", "-ERR"))), "")
        except TimeoutError:
            return False  # requests go unanswered during an election
    if not response.startswith("{"):
        raise LoadFailed(f"nats-server rejected the request for a stream: {response}")
    error = json.loads(response).get("error")
    # 10005: too few nodes have joined; 10008: there is no leader.
    if error and error.get("err_code") not in (10005, 10008):
        raise LoadFailed(f"JetStream did not create the stream: {error}")
    return not error


@contextlib.contextmanager
def centrifugo(
    redis: Server | None = None, nodes: int = 1, history_messages: int = 0, has_presence: bool = False
) -> Iterator[Deployment]:
    """Run Centrifugo with JWTs and metrics, and without its usage statistics.

    With ``redis``, it uses its Redis engine, and otherwise its memory engine. With ``has_presence``, every channel
    has presence, join and leave events, and recovery, which needs ``history_messages``.
    """
    program = peers.go_program("github.com/centrifugal/centrifugo/v6", peers.CENTRIFUGO)
    secret = secrets.token_hex(32)
    allowed = ("allow_subscribe_for_client", "allow_publish_for_client", "allow_user_limited_channels")
    channel_options: dict[str, object] = dict.fromkeys(allowed, True)
    config: dict[str, object] = {
        "client": {"token": {"hmac_secret_key": secret}},
        "channel": {"without_namespace": channel_options},
        "http_api": {"key": API_KEY},
        "prometheus": {"enabled": True},
        "usage_stats": {"disabled": True},
        "log": {"level": "warn"},
    }
    stores = []
    if redis is not None:
        stores.append(redis)
        config["engine"] = {"type": "redis", "redis": {"address": redis.addresses["tcp"].removeprefix("tcp://")}}
    if history_messages:
        channel_options.update(history_size=history_messages, history_ttl=f"{HISTORY_S}s")
    if has_presence:
        channel_options.update(presence=True, join_leave=True, force_push_join_leave=True, force_recovery=True)
        config["channel"] = {"namespaces": [{"name": "room", **channel_options}]}

    issue = functools.partial(credentials.hs256_token, secret)
    with ExitStack() as stack:
        certificate, key = make_certificate(str(stack.enter_context(temp_directory())))
        tls = {"enabled": True, "cert_pem": certificate, "key_pem": key}
        servers = []
        for _ in range(nodes):
            directory = stack.enter_context(temp_directory())
            port = free_port()
            config["http_server"] = {"address": LOCAL, "port": port, "tls": tls}
            (directory / "config.json").write_text(json.dumps(config))
            urls = {"wss": f"wss://{LOCAL}:{port}/connection/websocket"}
            servers.append(stack.enter_context(Server([str(program), "-c", "config.json"], urls, directory)))
        yield Deployment("Centrifugo", peers.CENTRIFUGO, servers, {"wss": "centrifuge"}, certificate, issue, stores)


@contextlib.contextmanager
def redis_server(appendfsync: str = "everysec") -> Iterator[Deployment]:
    """Run Redis with an append-only file. It is never rewritten, because that would burden an arbitrary round."""
    program = peers.executable("redis-server")
    version = peers.output(program, "--version").partition(" v=")[2].split()[0]
    port = free_port()
    command = [program, "--bind", LOCAL, "--port", str(port), "--save", ""]
    command += ["--appendonly", "yes", "--appendfsync", appendfsync, "--auto-aof-rewrite-percentage", "0"]
    with running_process(command, {"tcp": f"tcp://{LOCAL}:{port}"}) as server:
        yield Deployment("Redis", version, [server], dialects={})


@contextlib.contextmanager
def bullmq(redis: Server) -> Iterator[Deployment]:
    """Install BullMQ, whose clients connect directly to ``redis``."""
    options = {"modules": npm.packages(JOB_PACKAGES)}
    yield Deployment("BullMQ", JOB_PACKAGES["bullmq"], [redis], {"tcp": "bullmq"}, options=options)


@contextlib.contextmanager
def mosquitto() -> Iterator[Deployment]:
    """Run Mosquitto with passwords and an access list. Its rules are literal, which is faster than patterns."""
    program = peers.executable("mosquitto")
    port, password, users = free_port(), secrets.token_hex(16), credentials.user_names(MQTT_USERS)
    with temp_directory() as directory:
        files = {
            "passwords": "".join(f"{user}:{password}\n" for user in users),
            "acl": "".join(f"user {user}\ntopic write user/+\ntopic read user/{user}\n" for user in users),
            "mosquitto.conf": f"listener {port} {LOCAL}\npassword_file {directory}/passwords\n"
            f"acl_file {directory}/acl\nlog_type error\nset_tcp_nodelay true\n",
        }
        for name, text in files.items():
            (directory / name).write_text(text)
        subprocess.run([peers.executable("mosquitto_passwd"), "-U", "passwords"], cwd=directory, check=True)
        for path in (directory, *directory.iterdir()):
            path.chmod(0o755)  # when started as root, Mosquitto switches to another user
        with Server([program, "-c", "mosquitto.conf"], {"tcp": f"tcp://{LOCAL}:{port}"}, directory) as server:
            version = peers.mosquitto_version(program)
            yield Deployment("Mosquitto", version, [server], {"tcp": "mqtt"}, issue=lambda user: password)


@contextlib.contextmanager
def plain_mosquitto() -> Iterator[Deployment]:
    """Run Mosquitto for anonymous clients, with no limits on the messages of a session. It stores nothing."""
    program, port = peers.executable("mosquitto"), free_port()
    settings = f"listener {port} {LOCAL}\nallow_anonymous true\nlog_type error\nset_tcp_nodelay true\n"
    with temp_directory() as directory:
        (directory / "mosquitto.conf").write_text(settings + "max_queued_messages 0\nmax_inflight_messages 100\n")
        with Server([program, "-c", "mosquitto.conf"], {"tcp": f"tcp://{LOCAL}:{port}"}, directory) as server:
            yield Deployment("Mosquitto", peers.mosquitto_version(program), [server], {"tcp": "mqtt"})


# --- applications in Python -------------------------------------------------------------------------------------------


@contextlib.contextmanager
def shop_on_relay(plugin: str, dialect: str = "relay-json", source: Path = ROOT) -> Iterator[Deployment]:
    """Run the plain case with a plugin from ``peers``."""
    with relay(production=False, source=source, handlers={"plugins": [plugin]}) as deployment:
        yield attrs.evolve(deployment, dialects={"ws": dialect}, options=SHOP_OPTIONS)


@contextlib.contextmanager
def on_uvicorn(name: str, module: str, dialect: str, path: str, *variables: str) -> Iterator[Deployment]:
    """Run an ASGI application from ``peers`` in one process, with uvicorn's fast loop and parser."""
    port = free_port()
    command = [
        "env",
        *variables,
        peers.python_for_peers(),
        "-m",
        "uvicorn",
        f"{module}:app",
        f"--app-dir={PEER_PROGRAMS}",
    ]
    command += [f"--host={LOCAL}", f"--port={port}", "--loop=uvloop", "--http=httptools", "--log-level=warning"]
    with running_process(command, {"ws": f"ws://{LOCAL}:{port}{path}"}) as server:
        version = f"{peers.required_version(name)} on uvicorn {peers.required_version('uvicorn')}"
        yield Deployment(name, version, [server], {"ws": dialect}, options=SHOP_OPTIONS)


@contextlib.contextmanager
def jobs_on_relay(source: Path = ROOT) -> Iterator[Deployment]:
    """Run a node with the default store, and a ``Worker``. The clients come from ``source`` too."""
    auth = {"jwt": [{"algorithms": ["HS256"], "secret": API_KEY, "permissions": {"consume": ["receipts"]}}]}
    with relay(production=False, source=source, auth=auth, api={"keys": API_KEYS}) as node:
        url = node.address("ws").replace("ws://", "http://").removesuffix("/ws")
        with _with_job_worker(node, sys.executable, url, source) as deployment:
            yield deployment


@contextlib.contextmanager
def jobs_on_redis(name: str) -> Iterator[Deployment]:
    """Run a worker of Celery or Dramatiq, and a Redis that syncs every write, as relay's store does."""
    with redis_server(appendfsync="always") as redis:
        broker = attrs.evolve(redis, name=name, version=f"{peers.required_version(name)} on Redis {redis.version}")
        url = redis.address("tcp").replace("tcp://", "redis://")
        with _with_job_worker(broker, peers.python_for_peers(), url) as deployment:
            yield deployment


@contextlib.contextmanager
def _with_job_worker(broker: Deployment, python: str, url: str, source: Path = ROOT) -> Iterator[Deployment]:
    """Add the worker and the producer of ``peers/python_jobs.py`` to ``broker``. The worker may use every core."""
    library = broker.name.lower()
    with temp_directory() as directory:
        variables = {
            "PYTHONPATH": f"{source}:{PEER_PROGRAMS}",
            "JOBS_LIBRARY": library,
            "JOBS_URL": url,
            "JOBS_SECRET": API_KEY,
            "JOBS_TALLY": directory / "tally",
        }
        command = ["env", *(f"{name}={value}" for name, value in variables.items()), python]
        producer = [*command, str(PEER_PROGRAMS / "python_jobs.py")]
        with Server([*command, *WORKER_ARGUMENTS[library]], {}, directory, pinned=False) as worker:
            yield attrs.evolve(broker, dialects={"tcp": library}, companions=[worker], client=producer)


# --- games ------------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def game_on_relay(source: Path = ROOT) -> Iterator[Deployment]:
    """Run the plain case with the room of ``peers/game_relay.py``. The players' client comes from ``source`` too."""
    options = {"modules": npm.packages(WS_PACKAGE), "library": source / "relay/client/browser"}
    with relay(production=False, source=source, rooms={"classes": ["game_relay:Field"]}) as deployment:
        yield attrs.evolve(deployment, options=options, client=[peers.executable("node"), GAME_PLAYERS])


@contextlib.contextmanager
def game_on_colyseus() -> Iterator[Deployment]:
    """Run ``peers/game_colyseus.mjs`` in one process, with Colyseus's default transport."""
    node = str(conda_prefix(COLYSEUS_NODE) / "bin" / "node")
    modules = npm.packages(COLYSEUS_PACKAGES)
    version = f"{COLYSEUS_PACKAGES['@colyseus/core']} on Node.js {peers.output(node, '--version')}"
    port = free_port()
    with temp_directory() as directory:
        # An ES module finds packages only beside or above its own file.
        program = shutil.copy(PEER_PROGRAMS / "game_colyseus.mjs", directory)
        (directory / "node_modules").symlink_to(modules)
        command = ["env", "NODE_ENV=production", node, program, str(port)]
        with Server(command, {"ws": f"ws://{LOCAL}:{port}"}, directory) as server:
            yield Deployment(
                "Colyseus",
                version,
                [server],
                {"ws": "colyseus"},
                options={"modules": modules},
                client=[node, GAME_PLAYERS],
            )


# --- tunnels ----------------------------------------------------------------------------------------------------------


@contextlib.contextmanager
def tunnels_on_relay(source: Path = ROOT) -> Iterator[Deployment]:
    """Run a node, and ``relay expose`` with a TCP tunnel and an HTTP tunnel. The agent comes from ``source`` too."""
    service_port, tcp_port = free_port(), free_port()
    tunnels = [
        {"name": "bench", "kind": "http", "target": service_port},
        {"name": "raw", "kind": "tcp", "target": service_port, "port": tcp_port},
    ]
    with relay(production=False, source=source, tunnels={"quota": {"ports": [tcp_port]}}) as node:
        command = ["env", f"PYTHONPATH={source}", sys.executable, "-m", "relay", "expose", "-q", "--user=agent"]
        command += [f"--url={node.address('tls')}", f"--ca={node.ca}"]
        public_urls = {"tcp": f"tcp://{LOCAL}:{tcp_port}", "http": node.address("proxy")}
        with _running_with_config(command, {"expose": tunnels}, public_urls) as agent:
            yield _tunnel_deployment(node.name, node.version, node.servers[0], agent, service_port)


def has_frp() -> bool:
    """Return whether frp's programs are on the path."""
    return all(map(shutil.which, ("frps", "frpc")))


@contextlib.contextmanager
def tunnels_on_frp() -> Iterator[Deployment]:
    """Run frp's server and agent with the same two tunnels. As by default, they share one connection with TLS."""
    frps, frpc = peers.executable("frps"), peers.executable("frpc")
    agent_port, service_port, tcp_port, http_port = (free_port() for _ in range(4))
    with ExitStack() as stack:
        certificate, key = make_certificate(str(stack.enter_context(temp_directory())))
        server_config = {
            "bindAddr": LOCAL,
            "bindPort": agent_port,
            "vhostHTTPPort": http_port,
            "transport": {"tls": {"force": True, "certFile": certificate, "keyFile": key}},
            "log": {"level": "warn"},
        }
        agent_config = {
            "serverAddr": LOCAL,
            "serverPort": agent_port,
            "natHoleStunServer": f"{LOCAL}:{agent_port}",  # It is unused, but the default is a public host.
            "transport": {"poolCount": 5},
            "proxies": [
                {"name": "bench", "type": "http", "localPort": service_port, "customDomains": ["bench.localhost"]},
                {"name": "raw", "type": "tcp", "localPort": service_port, "remotePort": tcp_port},
            ],
            "log": {"level": "warn"},
        }
        public_urls = {"tcp": f"tcp://{LOCAL}:{tcp_port}", "http": f"http://{LOCAL}:{http_port}"}
        server = stack.enter_context(
            _running_with_config([frps], server_config, {"tls": f"tls://{LOCAL}:{agent_port}"})
        )
        agent = stack.enter_context(_running_with_config([frpc], agent_config, public_urls))
        yield _tunnel_deployment("frp", peers.output(frps, "--version"), server, agent, service_port)


@contextlib.contextmanager
def _running_with_config(command: Sequence[str], config: object, urls: dict[str, str]) -> Iterator[Server]:
    with temp_directory() as directory:
        (directory / "config.json").write_text(json.dumps(config))
        with Server([*command, "--config=config.json"], urls, directory) as process:
            yield process


def _tunnel_deployment(name: str, version: str, server: Server, agent: Server, service_port: int) -> Deployment:
    """Combine the two ends. Visitors connect to the agent's ``addresses``, which it has opened on the server."""
    dialects = dict.fromkeys(agent.addresses, "bare")  # The generator needs one, but visitors speak only HTTP.
    options = {"service": f"{LOCAL}:{service_port}"}
    return Deployment(name, version, [agent], dialects, options=options, companions=[server])


Starter = Callable[..., AbstractContextManager[Deployment]]


def _for_web(history_kind: str, **options: Any) -> Starter:
    return functools.partial(relay_beside_centrifugo, channels=room_histories(history_kind), **options)


STARTERS: dict[str, Starter] = {
    "relay": relay,
    "relay-cluster": functools.partial(relay, nodes=3),
    "relay-gc": functools.partial(relay_with_plugin, "PauseRecorder", production=True),
    "relay-plain": lambda: relay(production=False),
    "relay-plain-cluster": lambda: relay(nodes=3, production=False),
    "relay-rules": relay_with_rules,
    "relay-rules-baseline": relay_with_rules,  # A second process, so that the sides do not share their caches.
    "relay-hs256": relay_beside_centrifugo,
    "relay-centrifuge": relay_for_centrifuge,
    "relay-sampling": relay_with_sampling,
    "relay-live-trace": relay_with_live_trace,
    "relay-hook": lambda: relay_with_plugin("OtherChannelHook", production=False),
    "relay-workers": lambda: relay(production=False, workers=2),
    "relay-durable-rooms": functools.partial(relay, nodes=3, channels=room_histories("durable")),
    "relay-durable-one-group": functools.partial(relay, nodes=3, channels=room_histories("durable"), data_groups=1),
    "relay-web": _for_web("memory"),
    "relay-web-workers": _for_web("memory", workers=2),
    "relay-web-mesh": _for_web("memory", nodes=2, is_mesh=True),
    "relay-web-cluster": _for_web("memory", nodes=3),
    "relay-web-durable": _for_web("durable"),
    "relay-web-cluster-durable": _for_web("durable", nodes=3),
    "relay-web-cluster-colocated": _for_web("durable", nodes=3, colocates_leaders=True),
    "relay-web-cluster-one-group": _for_web("durable", nodes=3, data_groups=1),
    "nats": nats,
    "nats-plain": lambda: nats(production=False),
    "nats-cluster": lambda: nats(nodes=3),
    "nats-plain-cluster": lambda: nats(nodes=3, production=False),
    "jetstream": lambda: nats(jetstream=""),
    "jetstream-cluster": lambda: nats(nodes=3, jetstream=""),
    "jetstream-synced-cluster": lambda: nats(nodes=3, jetstream=SYNCED),
    "jetstream-rooms": jetstream_for_rooms,
    "centrifugo": centrifugo,
    "centrifugo-presence": lambda: centrifugo(history_messages=HISTORY_MESSAGES, has_presence=True),
    "centrifugo-web": lambda: centrifugo(history_messages=WEB_HISTORY_MESSAGES),
    "mosquitto": mosquitto,
    "redis": redis_server,
    "relay-shop": functools.partial(shop_on_relay, "shop_relay:OnTwisted"),
    "relay-shop-sdk": functools.partial(shop_on_relay, "shop_relay:OnTwisted", "relay-json-sdk"),
    "relay-shop-asyncio": functools.partial(shop_on_relay, "shop_relay:OnAsyncio"),
    "relay-shop-pydantic": functools.partial(shop_on_relay, "shop_relay_pydantic:OnAsyncio"),
    "relay-worker": jobs_on_relay,
    "fastapi": lambda: on_uvicorn("FastAPI", "shop_fastapi", "relay-json", "/ws"),
    "python-socketio": lambda: on_uvicorn(
        "python-socketio", "shop_socketio", "socketio", "/socket.io/?EIO=4&transport=websocket"
    ),
    "celery": lambda: jobs_on_redis("Celery"),
    "dramatiq": lambda: jobs_on_redis("Dramatiq"),
    "relay-game": game_on_relay,
    "colyseus": game_on_colyseus,
    "relay-tunnels": tunnels_on_relay,
    "frp": tunnels_on_frp,
}
STARTERS_ON_REDIS: dict[str, Starter] = {
    "relay-redis": functools.partial(relay_on_redis, nodes=2),
    "relay-web-redis": functools.partial(relay_on_redis, nodes=2, history_messages=WEB_HISTORY_MESSAGES),
    "relay-jobs-2": lambda redis: relay_for_jobs(redis, nodes=2),
    "centrifugo-redis": lambda redis: centrifugo(redis, nodes=2, history_messages=HISTORY_MESSAGES),
    "centrifugo-web-2": lambda redis: centrifugo(redis, nodes=2, history_messages=WEB_HISTORY_MESSAGES),
    "centrifugo-web-3": lambda redis: centrifugo(redis, nodes=3, history_messages=WEB_HISTORY_MESSAGES),
    "relay-redis-4": functools.partial(relay_on_redis, nodes=4, history_messages=0),
    "centrifugo-redis-4": lambda redis: centrifugo(redis, nodes=4),
    "bullmq": bullmq,
}
"""The deployments that share the server of the deployment "redis"."""
FOR_REVISIONS = (
    *("relay", "relay-cluster", "relay-hs256", "relay-durable-rooms", "relay-redis", "relay-redis-4"),
    *(name for name in STARTERS | STARTERS_ON_REDIS if name.startswith("relay-web")),
    *("relay-shop", "relay-shop-sdk", "relay-shop-asyncio", "relay-shop-pydantic", "relay-worker"),
    *("relay-site", "relay-game", "relay-tunnels", "relay-durable-one-group", "relay-centrifuge", "relay-gc"),
)
"""The deployments that another revision can run too."""


def add_revision(deployment: str, revision: str, source: Path) -> str:
    """Add a copy of ``deployment`` that runs the code in ``source``, and return its name."""
    name = f"{deployment}@{revision}"
    starters = STARTERS_ON_REDIS if deployment in STARTERS_ON_REDIS else STARTERS
    starters[name] = functools.partial(starters[deployment], source=source)
    return name


class Pool:
    """Starts each deployment on first use, and keeps it running for later rows.

    Attributes:
        versions: The name and version of each program that has been started.
    """

    def __init__(self) -> None:
        self.versions: set[str] = set()
        self._with_clients: set[str] = set()
        self._running: dict[str, tuple[Deployment, ExitStack]] = {}

    def get(self, name: str) -> Deployment:
        """Return the deployment with this name in ``STARTERS`` or ``STARTERS_ON_REDIS``."""
        if name not in self._running:
            stack = ExitStack()
            if name in STARTERS_ON_REDIS:
                (redis,) = self.get("redis").servers
                deployment = stack.enter_context(STARTERS_ON_REDIS[name](redis))
            else:
                deployment = stack.enter_context(STARTERS[name]())
            self._running[name] = deployment, stack
            self.versions.add(f"{deployment.name} {deployment.version}")
        return self._running[name][0]

    def keep_beside(self, name: str, clients: AbstractContextManager[object]) -> None:
        """Enter ``clients`` unless the deployment already has such clients, and leave it when that stops."""
        if name not in self._with_clients:
            self._running[name][1].enter_context(clients)
            self._with_clients.add(name)

    def stop(self, keep: Sequence[str] = ()) -> None:
        """Stop all deployments except those in ``keep``."""
        if any(name in STARTERS_ON_REDIS for name in keep):
            keep = [*keep, "redis"]
        with ExitStack() as stopping:
            for name in [name for name in self._running if name not in keep]:
                self._with_clients.discard(name)
                stopping.push(self._running.pop(name)[1])
