"""Cases in which a node's memory could grow without a bound."""

from __future__ import annotations

import itertools
import time
from collections import Counter
from collections.abc import Iterator

from overload_cases.case import Case, Figure, poll
from overload_cases.clients import Crowd, JsonClient, MqttClient
from overload_cases.servers import Server, Testbed
from relay.bench.load import LoadFailed

BODY_BYTES = 1024
GROWTH_MIB_MAX = 1024
"""A server that has leaked this much is not given any more requests."""


def refusals(testbed: Testbed, count: int = 1_000_000, cause: str = "memory") -> Iterator[Figure]:
    """Requests are refused. The cause is a full memory or durable history or queue, or else denied or call."""
    channels = [{"pattern": kind, "history": {"kind": kind, "messages_max": 0}} for kind in ("memory", "durable")]
    node = testbed.start_server(has_tokens=False, store={"realm_bytes_max": 1 << 20}, channels=channels)
    variants = {"queue": {"kind": "push", "queue": "jobs"}, "call": {"kind": "pull"}, "denied": {"name": "$x"}}
    request = {"kind": "publish", "name": cause, "body": "x" * BODY_BYTES, **variants.get(cause, {})}
    batch = [request] * 10_000
    client = JsonClient(node)
    client.request_all(batch, window=100, expected=("reply", "error"))  # This fills the store.

    before_mib = node.memory_mib()
    refused = 0
    while refused < count and node.memory_mib() - before_mib < GROWTH_MIB_MAX:
        client.request_all(batch, window=100, expected=("error",))
        refused += len(batch)
    yield Figure("refusals", refused, least=count)
    yield Figure("growth, MiB", node.memory_mib() - before_mib, most=5)


def frozen(
    testbed: Testbed, count: int = 5000, rooms: int = 1, messages: int = 3500, cap_mib: int = 1024
) -> Iterator[Figure]:
    """Subscribers stop reading while each room gets 700 messages a second. Ten others keep reading."""
    node = testbed.start_server(memory_cap_mib=cap_mib)
    # With larger windows, the kernel would hold the backlog instead of the node, and run out of memory for TCP.
    stalled = Crowd([node], count, rooms=rooms, subscribe="room.%r", internet=True, window=4096)
    healthy = Crowd([node], 10, rooms=rooms, subscribe="room.%r", internet=True)
    publisher = Crowd([node], rooms=rooms, publish="room.%r", size=BODY_BYTES, ack=True)
    stalled.command("pause", 600)

    def is_finished() -> bool:
        node.check_running()
        return publisher.stats()["acked"] == messages * rooms

    before_mib = node.memory_mib()
    with node.measure() as cost:
        # The publish command would skip the messages that a busy server does not read in time.
        for _ in range(messages // 35):
            if node.memory_mib("VmData") > 0.95 * cap_mib:
                raise LoadFailed(f"the server reached its memory cap after {publisher.stats()['acked']} messages")
            publisher.command("burst", 35 * rooms)
            time.sleep(0.05)
            publisher.wait_until_published()
        poll(is_finished, timeout_s=180)
        time.sleep(3)

    budget_mib = cap_mib / 4
    growth_mib = node.memory_mib("VmHWM") - before_mib
    yield Figure("published", publisher.stats()["acked"], least=messages * rooms)
    yield Figure("memory before, MiB", before_mib)
    yield Figure("peak growth, MiB", growth_mib, most=1.25 * budget_mib)
    yield Figure("healthy clients closed", healthy.stats()["closed"], most=0)
    yield Figure("events for each healthy client", healthy.stats()["events"] / healthy.count)
    yield Figure("CPU, s", cost.cpu_s)
    yield Figure("longest stall, ms", cost.stall_ms)


def create_offline_devices(node: Server, count: int) -> None:
    """Create persistent MQTT sessions that subscribe to ``all`` and ``device/NUMBER``, and disconnect them."""
    for first in range(0, count, 50):
        numbers = range(first, min(first + 50, count))
        devices = {number: MqttClient(node, f"d{number}", clean=False) for number in numbers}
        for number, device in devices.items():
            device.receive(MqttClient.CONNACK)
            device.subscribe("all", f"device/{number}")
        for device in devices.values():
            device.receive(MqttClient.SUBACK)
            device.close()


def offline(
    testbed: Testbed, count: int = 10_000, broadcasts: int = 100, individual: int = 0, nodes: int = 1, cap_mib: int = 0
) -> Iterator[Figure]:
    """A node restarts with messages for offline MQTT devices: broadcasts, and individual ones for each device."""
    if nodes > 1:
        servers = testbed.start_cluster(nodes, has_tokens=False, memory_cap_mib=cap_mib)
    else:
        servers = [testbed.start_server(has_tokens=False, memory_cap_mib=cap_mib)]

    # In a cluster, other nodes take over sessions, so all figures are totals.
    def memory_mib(field: str = "VmRSS") -> float:
        return sum(server.memory_mib(field) for server in servers)

    def count_sessions() -> float:
        return sum(server.metric("relay_stored_sessions") for server in servers)

    node = servers[0]
    create_offline_devices(node, count)
    yield Figure("memory without messages, MiB", memory_mib())

    publisher = MqttClient(node, "backend")
    publisher.publish_all(itertools.repeat("all", broadcasts), BODY_BYTES)
    for _ in range(individual):
        publisher.publish_all((f"device/{number}" for number in range(count)), BODY_BYTES, window=200)
    before_mib = memory_mib()
    peak_before_mib = memory_mib("VmHWM")
    yield Figure("memory before the restart, MiB", before_mib)

    node.restart()
    poll(lambda: count_sessions() >= count, timeout_s=60, interval_s=0.5)
    yield Figure("sessions restored", count_sessions(), least=count)
    yield Figure("memory after / before", memory_mib() / before_mib, most=1.2)
    yield Figure("peak after / peak before", memory_mib("VmHWM") / peak_before_mib)

    device = MqttClient(node, "d0", clean=False)
    for _ in range(broadcasts + individual):
        packet_id = device.receive(MqttClient.PUBLISH)[-BODY_BYTES - 2 : -BODY_BYTES]
        device.send(MqttClient.PUBACK, packet_id)
    yield Figure("messages that a returning device received", broadcasts + individual)


def burst(testbed: Testbed, megabytes: int = 20, mbit: int = 20, trials: int = 20) -> Iterator[Figure]:
    """One subscriber after another gets a burst of its own, and keeps reading at a limited rate."""
    node = testbed.start_server()
    count = megabytes * 1_000_000 // BODY_BYTES
    subscribers = []
    for trial in range(trials):
        channel = f"room.{trial}"
        subscribers.append(Crowd([node], subscribe=channel, readrate=mbit * 1_000_000 / 8, internet=True))
        publisher = Crowd([node], publish=channel, size=BODY_BYTES)
        publisher.command("burst", count)
        publisher.wait_until_published()
        time.sleep(1)

    def results() -> list[Counter[str]]:
        return [subscriber.stats() for subscriber in subscribers]

    transfer_s = megabytes * 8 / mbit
    poll(lambda: all(stats["events"] == count or stats["closed"] for stats in results()), 3 + 2 * transfer_s)
    complete = sum(stats["events"] == count and not stats["closed"] for stats in results())
    yield Figure("bursts that arrived on one connection", complete, least=trials)
    yield Figure("peak memory, MiB", node.memory_mib("VmHWM"))


CASES = (Case(refusals), Case(frozen), Case(offline), Case(burst, applies_to_nats=True))
