"""Cases in which many clients connect at once."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator

import peers
from deployments import LOCAL

from overload_cases.case import STALL_MS_MAX, Case, Figure, poll
from overload_cases.clients import Crowd
from overload_cases.presence import DURABLE_ROOMS, start_application
from overload_cases.servers import TIMEOUT_S, Relay, Testbed
from relay.bench.load import CHECKOUT
from relay.bench.server import cpu_s, is_open
from relay.core.auth.passwords import SALT_BYTES, generate_password, hash_password
from relay.util.ports import free_port

ROOM_SIZE = 20
SCRYPT_DEVICES = 20


def start_redis_nodes(testbed: Testbed) -> list[Relay]:
    """Start a Redis server and three nodes that keep their state in it."""
    port = free_port()
    argv = [peers.executable("redis-server"), "--bind", LOCAL, "--port", port, "--save", ""]
    testbed.spawn(argv, on_cores=set(), cwd=testbed.directory, stdout=subprocess.DEVNULL)
    poll(lambda: is_open(f"tcp://{LOCAL}:{port}"), TIMEOUT_S)

    sections = {"redis": {"address": f"tcp:{LOCAL}:{port}"}}
    if (testbed.source / "docs/internals/redis-store.md").exists():
        sections |= {"store": {"kind": "redis"}, "channels": DURABLE_ROOMS}
    else:
        # Before 0.4, Redis holds only histories.
        sections["channels"] = [{**rule, "history": {"kind": "redis"}} for rule in DURABLE_ROOMS]

    nodes = [Relay(testbed, on_cores=set(), **sections) for _ in range(3)]
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()
    return nodes


def reconnect(nodes: list[Relay], count: int) -> Iterator[Figure]:
    """Cut all connections, as the restart of a load balancer does. The clients return to random nodes."""
    clients, _ = start_application(nodes, count, ROOM_SIZE)
    cpu_before_s = sum(cpu_s(node.process.pid) for node in nodes)
    with nodes[0].measure() as cost:
        clients.command("cut", 1)
        poll(lambda: clients.stats()["closed"] >= count, timeout_s=10)
        clients.wait_until_connected(timeout_s=TIMEOUT_S)
    yield Figure("time, s", cost.seconds, most=25)
    yield Figure("CPU of the nodes, s", sum(cpu_s(node.process.pid) for node in nodes) - cpu_before_s)
    yield Figure("longest stall of one node, ms", cost.stall_ms)

    time.sleep(6)  # An old node keeps a migration open for five seconds, and may report presence when it ends.
    stats = clients.stats()
    yield Figure("clients back", stats["ready"], least=count)
    yield Figure("sessions lost", stats["sessions lost"], most=0)
    yield Figure("events out of sequence", stats["out of sequence"], most=0)
    yield Figure("joined events", stats["joined"], most=0)
    yield Figure("left events", stats["left"], most=0)
    yield from (Figure(name, value) for name, value in stats.items() if name.startswith("failed"))


def reconnect_cluster(testbed: Testbed, count: int = 9000) -> Iterator[Figure]:
    """All clients of a three-node cluster lose their connections, and return to random nodes."""
    yield from reconnect(testbed.start_cluster(channels=DURABLE_ROOMS), count)


def reconnect_redis(testbed: Testbed, count: int = 9000) -> Iterator[Figure]:
    """All clients of three nodes on Redis lose their connections, and return to random nodes."""
    yield from reconnect(start_redis_nodes(testbed), count)


def restart(testbed: Testbed, count: int = 10_000) -> Iterator[Figure]:
    """A single node restarts, and all its clients return."""
    node = testbed.start_server(channels=DURABLE_ROOMS)
    clients, _ = start_application([node], count, ROOM_SIZE)
    node.restart()
    with node.measure() as cost:
        clients.wait_until_connected(timeout_s=90)
    yield Figure("clients back", clients.stats()["ready"], least=count)
    yield Figure("time, s", cost.seconds)
    yield Figure("CPU, s", cost.cpu_s)
    yield Figure("longest stall, ms", cost.stall_ms, most=STALL_MS_MAX)


def passwords(testbed: Testbed, count: int = 10_000) -> Iterator[Figure]:
    """A node starts, and MQTT devices log in with generated passwords. Another revision gets 20 with scrypt."""
    # The generator takes only one password. That saves the node nothing, since it does not cache these checks.
    password, generated_hash = generate_password()
    if testbed.source == CHECKOUT:
        hashes = [generated_hash] * count
    else:
        hashes = [hash_password(password, os.urandom(SALT_BYTES)) for _ in range(SCRYPT_DEVICES)]
    users = [{"name": f"u{number}", "password_scrypt": stored.line()} for number, stored in enumerate(hashes)]

    started_s = time.monotonic()
    node = testbed.start_server(has_tokens=False, auth={"static": users})
    with node.measure() as cost:
        Crowd([node], len(users), "tcp", proto="mqtt", password=password, atonce=len(users))
    yield Figure("devices", len(users))
    yield Figure("start and logins, s", time.monotonic() - started_s, most=15)
    yield Figure("CPU per login, ms", 1000 * cost.cpu_s / len(users))


CASES = (Case(reconnect_cluster), Case(reconnect_redis), Case(restart), Case(passwords))
