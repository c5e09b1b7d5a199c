"""``relay bench raft``: measures the commit rate of a local three-node cluster, compared with etcd.

Every commit is synced to disk on a majority of the nodes. Three setups are compared::

    relay         a client calls ``$raft.put`` on the leader over TCP
    relay (log)   replication alone: proposals inside the leader's process, with a trivial state machine
    etcd          a client calls ``Put`` on the leader of three Debian ``etcd`` nodes over gRPC

All three clusters run at the same time, and take turns receiving the load, so that background load affects them
equally.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any, Final

from relay.bench.load import Load, choose_generator, run_all
from relay.bench.server import START_S, Server, cpu_s, is_open, temp_directory
from relay.client.aio import connect
from relay.errors import ConfigError, Unavailable
from relay.util.ports import free_port

OUTSTANDING: Final = (1, 100, 1000)
CONNECTIONS_MAX: Final = 10
"""Maximum client connections. The requests in flight are divided among them."""
PAYLOAD_BYTES: Final = 256
NODES: Final = 3
ANSWER_S: Final = 60.0
LEADER_S: Final = 60.0
POLL_S: Final = 0.2


class ToolNotInstalled(ConfigError):
    """A program that the comparison needs is not installed."""


class Target:
    """A running three-node cluster to benchmark."""

    name = ""
    servers: Sequence[Server] = ()

    def measure(self, outstanding: int, payload: int, seconds: float, warmup: float) -> dict[str, Any]:
        """Run the load once. Return ``rate``, ``p50_ms``, ``p99_ms``, ``errors`` and the nodes' total ``cpu_us``."""
        raise NotImplementedError

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes."""
        return [server.pid for server in self.servers]


class ExternalLoad(Target):
    """A cluster that is driven over the network by the Go load generator."""

    def __init__(self, name: str, workload: str, servers: Sequence[Server], address: str) -> None:
        self.name = name
        self.servers = servers
        self._workload = workload
        self._address = address

    def measure(self, outstanding: int, payload: int, seconds: float, warmup: float) -> dict[str, Any]:
        """Run the generator against the leader once."""
        connections = min(outstanding, CONNECTIONS_MAX)
        load = Load(
            self._workload,
            self._address,
            connections=connections,
            window=outstanding,
            payload=payload,
            seconds=seconds,
            warmup=warmup,
        )
        result = run_all([load], self.pids)
        result.raise_if_failed()
        return {
            "rate": result.rate,
            "p50_ms": result.latency_us["p50"] / 1000,
            "p99_ms": result.latency_us["p99"] / 1000,
            "cpu_us": result.cpu_us,
            "generator_cpu_us": result.generator_cpu_s / max(1, result.count) * 1e6,
            "errors": result.errors,
            "first_error": result.first_error,
        }


class InProcessLoad(Target):
    """A cluster that generates its load inside the leader's process; see :mod:`relay.bench.raft_node`."""

    name = "relay (log)"

    def __init__(self, processes: Sequence[subprocess.Popen[str]]) -> None:
        self._processes = processes
        self._leader = self._find_leader()

    @property
    def pids(self) -> list[int]:
        """The process IDs of the nodes."""
        return [process.pid for process in self._processes]

    def measure(self, outstanding: int, payload: int, seconds: float, warmup: float) -> dict[str, Any]:
        """Have the leader run its load once."""
        before = sum(map(cpu_s, self.pids))
        result = _command(self._leader, f"load {warmup} {seconds} {outstanding} {payload}")
        cpu = sum(map(cpu_s, self.pids)) - before
        commits = max(1, result["count"]) * (warmup + seconds) / seconds
        errors = sum(result["errors"].values())
        return {
            **{name: result[name] for name in ("rate", "p50_ms", "p99_ms")},
            "cpu_us": cpu / commits * 1e6,
            "generator_cpu_us": None,  # it is part of the leader
            "errors": errors,
            "first_error": next(iter(result["errors"]), ""),
        }

    def _find_leader(self) -> subprocess.Popen[str]:
        until = time.monotonic() + LEADER_S
        while time.monotonic() < until:
            leaders = {_command(process, "status")["leader"] for process in self._processes}
            if len(leaders) == 1 and leaders != {0}:
                return self._processes[int(leaders.pop()) - 1]
            time.sleep(0.05)
        raise ConfigError("the nodes did not elect a leader")


def _command(process: subprocess.Popen[str], command: str) -> dict[str, Any]:
    assert process.stdin is not None and process.stdout is not None
    process.stdin.write(command + "\n")
    process.stdin.flush()
    line = process.stdout.readline()
    if not line:
        raise ConfigError(f"a node exited with status {process.wait(ANSWER_S)}")
    answer: dict[str, Any] = json.loads(line)
    return answer


# --- starting them ------------------------------------------------------------------------------------------------


def _sections(directory: Path) -> list[dict[str, Any]]:
    """Return the ``data`` and ``cluster`` settings for each node."""
    ports = [free_port() for _ in range(NODES)]
    peers = [{"node": node, "address": f"tcp:127.0.0.1:{port}"} for node, port in enumerate(ports, 1)]
    return [
        {
            "data": str(directory / f"n{node}"),
            "cluster": {
                "name": "bench",
                "node": node,
                "listen": f"tcp:{port}:interface=127.0.0.1",
                "peers": peers,
                "keys": {"writes_max": 2 * max(OUTSTANDING), "session_results_max": 8 * max(OUTSTANDING)},
            },
        }
        for node, port in enumerate(ports, 1)
    ]


def _check_generator() -> None:
    reason = choose_generator()[1]
    if reason:
        raise ToolNotInstalled(f"writing keys needs the compiled generator: {reason}")


@contextlib.contextmanager
def relay_nodes(reactor: str) -> Iterator[Target]:
    """Run three relay nodes from this installation. Raises ``ToolNotInstalled``."""
    _check_generator()
    with temp_directory() as directory, contextlib.ExitStack() as stack:
        twistd = shutil.which("twistd", path=str(Path(sys.executable).parent)) or "twistd"
        waiting, urls = [], []
        for number, config in enumerate(_sections(directory), 1):
            port, node_directory = free_port(), directory / f"s{number}"
            node_directory.mkdir()
            listener = {"name": "stream", "address": f"tcp:{port}:interface=127.0.0.1", "protocols": ["relay"]}
            timing = {"drain_s": 0.0, "close_timeout_s": 0.2}
            config.update(listeners=[listener], reactor=reactor, timing=timing, log={"level": "warn"})
            (node_directory / "relay.json").write_text(json.dumps(config))
            argv = [
                sys.executable,
                twistd,
                "--nodaemon",
                "--pidfile=",
                "relay",
                f"--config={node_directory}/relay.json",
            ]
            urls.append(f"tcp://127.0.0.1:{port}")
            waiting.append(Server(argv, {"tcp": urls[-1]}, node_directory, pinned=False))
        servers = [stack.enter_context(server) for server in waiting]
        yield ExternalLoad("relay", "put", servers, urls[_relay_leader(urls) - 1])


def _relay_leader(urls: Sequence[str]) -> int:
    """Wait for a leader and return its node ID."""

    async def find_leader() -> int:
        until = time.monotonic() + LEADER_S
        async with await connect(urls[0]) as client:
            while time.monotonic() < until:
                with contextlib.suppress(Unavailable):  # before the cluster is founded
                    leader = int((await client.pull("$raft.status", {})).value["leader"])
                    if leader:
                        return leader
                await asyncio.sleep(POLL_S)
        raise ConfigError("the nodes did not elect a leader")

    return asyncio.run(find_leader())


@contextlib.contextmanager
def log_nodes(reactor: str) -> Iterator[Target]:
    """Run three nodes that do nothing but replicate a log."""
    with temp_directory() as directory:
        processes: list[subprocess.Popen[str]] = []
        logs: list[IO[str]] = []
        try:
            for number, config in enumerate(_sections(directory), 1):
                file = directory / f"n{number}.json"
                file.write_text(json.dumps({**config, "reactor": reactor}))
                log: IO[str] = (directory / f"n{number}.log").open("w")
                logs.append(log)
                argv = [sys.executable, "-m", "relay.bench.raft_node", str(file)]
                pipe = subprocess.PIPE
                processes.append(subprocess.Popen(argv, stdin=pipe, stdout=pipe, stderr=log, text=True))
            yield InProcessLoad(processes)
        finally:
            for process in processes:
                process.kill()
                process.wait()
                for stream in (process.stdin, process.stdout):
                    if stream is not None:
                        with contextlib.suppress(BrokenPipeError):
                            stream.close()
            for log in logs:
                log.close()


@contextlib.contextmanager
def etcd_nodes(_: str) -> Iterator[Target]:
    """Run three etcd nodes with default settings. Raises ``ToolNotInstalled``."""
    missing = [name for name in ("etcd", "etcdctl") if shutil.which(name) is None]
    if missing:
        raise ToolNotInstalled(
            f"not installed: {', '.join(missing)}; Debian's packages are etcd-server and etcd-client"
        )
    _check_generator()
    with temp_directory() as directory, contextlib.ExitStack() as stack:
        clients, peers = [free_port() for _ in range(NODES)], [free_port() for _ in range(NODES)]
        members = ",".join(f"n{number}=http://127.0.0.1:{port}" for number, port in enumerate(peers))
        servers = []
        for number in range(NODES):
            node_directory = directory / f"n{number}"
            node_directory.mkdir()
            client, peer = f"http://127.0.0.1:{clients[number]}", f"http://127.0.0.1:{peers[number]}"
            argv = [
                "etcd",
                f"--name=n{number}",
                f"--data-dir={node_directory}/data",
                "--initial-cluster-state=new",
                f"--initial-cluster={members}",
                f"--listen-client-urls={client}",
                f"--advertise-client-urls={client}",
                f"--listen-peer-urls={peer}",
                f"--initial-advertise-peer-urls={peer}",
                "--log-level=error",
            ]
            # Wait for the addresses later, because the first node cannot serve clients alone.
            servers.append(stack.enter_context(Server(argv, {}, node_directory, pinned=False)))
        addresses = [f"127.0.0.1:{port}" for port in clients]
        yield ExternalLoad("etcd", "etcd", servers, f"tcp://{_etcd_leader(addresses)}")


def _etcd_leader(addresses: Sequence[str]) -> str:
    """Wait for a leader and return its address."""
    until = time.monotonic() + START_S
    while time.monotonic() < until:
        if all(is_open(f"tcp://{endpoint}") for endpoint in addresses):
            argv = ["etcdctl", f"--endpoints={','.join(addresses)}", "endpoint", "status", "-w", "json"]
            done = subprocess.run(argv, capture_output=True, text=True, env={"ETCDCTL_API": "3"}, check=False)
            for endpoint in json.loads(done.stdout or "[]"):
                status = endpoint["Status"]
                if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                    return str(endpoint["Endpoint"])
        time.sleep(POLL_S)
    raise ConfigError("etcd did not elect a leader")


TARGETS: Final = {"relay": relay_nodes, "relay (log)": log_nodes, "etcd": etcd_nodes}


# --- measuring ----------------------------------------------------------------------------------------------------


def measure(
    outstanding: Sequence[int], payload: int, seconds: float, warmup: float, rounds: int, reactor: str
) -> dict[str, Any]:
    """Measure each cluster at each level of concurrency, ``rounds`` times.

    Return the medians, and the lowest and highest rate.
    """
    missing: dict[str, str] = {}
    cells: dict[tuple[str, int], list[dict[str, Any]]] = {}
    with contextlib.ExitStack() as stack:
        targets = []
        for name, start in TARGETS.items():
            try:
                targets.append(stack.enter_context(start(reactor)))
            except ToolNotInstalled as error:
                missing[name] = str(error)

        for _ in range(rounds):
            for window in outstanding:
                for target in targets:
                    result = target.measure(window, payload, seconds, warmup)
                    cells.setdefault((target.name, window), []).append(result)

    rows = [{"server": name, "outstanding": window, **_median(results)} for (name, window), results in cells.items()]
    return {
        "payload": payload,
        "seconds": seconds,
        "rounds": rounds,
        "missing": missing,
        "rows": sorted(rows, key=lambda row: (row["outstanding"], list(TARGETS).index(row["server"]))),
    }


def _median(results: list[dict[str, Any]]) -> dict[str, Any]:
    rates = [result["rate"] for result in results]
    medians = {
        name: statistics.median([result[name] for result in results]) if results[0][name] is not None else None
        for name in ("rate", "p50_ms", "p99_ms", "cpu_us", "generator_cpu_us")
    }
    errors = sum(result["errors"] for result in results)
    first = next((result["first_error"] for result in results if result["first_error"]), "")
    return {**medians, "rate_min": min(rates), "rate_max": max(rates), "errors": errors, "first_error": first}


def table(results: dict[str, Any]) -> list[str]:
    """Format the results as lines of a text table."""
    lines = [
        f"{'outstanding':>11}  {'server':12} {'commits/s':>10} {'min':>9} {'max':>9} {'p50 ms':>8} {'p99 ms':>8} "
        f"{'CPU µs per commit, 3 nodes':>28}"
    ]
    lines += [
        f"{row['outstanding']:11}  {row['server']:12} {row['rate']:10,.0f} {row['rate_min']:9,.0f} "
        f"{row['rate_max']:9,.0f} {row['p50_ms']:8.2f} {row['p99_ms']:8.2f} {row['cpu_us']:28.0f}"
        + (f"  {row['errors']} errors: {row['first_error']}" if row["errors"] else "")
        for row in results["rows"]
    ]
    lines += [f"{name}: skipped: {reason}" for name, reason in results["missing"].items()]
    return lines
