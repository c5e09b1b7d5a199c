"""Tests that clients of every worker can use all features in a real cluster where two nodes have workers."""

from __future__ import annotations

import asyncio
import base64
import os
import signal
import socket
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from typing import Any, TypeVar

from twisted.trial.unittest import SynchronousTestCase

from relay.client.aio import connect
from relay.client.api import Client
from relay.test.support.faults.settable_clock import SteppedClock
from relay.test.support.fixtures import mqtt
from relay.test.support.polling import until, until_response, when_available
from relay.test.support.scenarios.workers import Values, connect_to_each_worker, worker_of
from relay.test.support.servers.cluster_processes import ClusterProcesses, cluster

CHANNELS = [{"pattern": "kept.**", "history": {"kind": "durable"}}, {"pattern": "lobby.**", "history": {}}]
T = TypeVar("T")


def with_workers(nodes: ClusterProcesses) -> None:
    for number, node in nodes.nodes.items():
        node.config["workers"] = 1 if number == 3 else 2


async def retry_during_elections(request: Callable[[], Awaitable[T]]) -> T:
    """Return the result of ``request``, which must be idempotent."""
    return await when_available(request, may_repeat=True)


class WrongClockTests(SynchronousTestCase):
    def test_every_worker_of_a_node_with_a_wrong_clock_stores_messages(self):
        with cluster(before=self.set_first_node_back, channels=CHANNELS, cluster={"profile": "wan"}) as nodes:
            asyncio.run(self.publish_at_each_worker(nodes))

    def set_first_node_back(self, nodes: ClusterProcesses) -> None:
        nodes.nodes[1].config["workers"] = 2
        SteppedClock(nodes.nodes[1].folder).set(-3600)

    async def publish_at_each_worker(self, nodes: ClusterProcesses) -> None:
        await until(lambda: "time jumped forward" in nodes.nodes[1].log, "the cluster's time", timeout_s=60)
        async with AsyncExitStack() as stack:
            for client in await connect_to_each_worker(stack, nodes.url(1)):
                await retry_during_elections(partial(client.publish, "kept.a", 1))


class WorkerNodeTests(SynchronousTestCase):
    def test_all_features_work_across_workers(self):
        """The steps share one cluster, because five processes are slow to start."""
        with cluster(before=with_workers, channels=CHANNELS, cluster={"profile": "wan"}) as self.nodes:
            asyncio.run(self.run_checks())

    async def run_checks(self) -> None:
        async with AsyncExitStack() as stack:
            clients = [
                client for node in (1, 2) for client in await connect_to_each_worker(stack, self.nodes.url(node))
            ]
            clients.append(await stack.enter_async_context(await connect(self.nodes.url(3))))
            await self.check_messages(clients)
            await self.check_histories(clients)
            await self.check_queues(clients)
            await self.check_keys(clients)
            await self.check_admin_operations(clients)
            await self.check_will(clients[-1])

    async def check_messages(self, clients: list[Client]) -> None:
        received = [Values() for _ in clients]
        for number, client in enumerate(clients):
            await client.subscribe("plain", received[number])
            await client.register(f"who.{number}", partial(lambda number, call: number, number))
        for number, client in enumerate(clients):
            await until_response(
                partial(client.publish, "plain", number), lambda published: published and published.reached == 5
            )
        await until(lambda: all(set(values) == set(range(len(clients))) for values in received))
        for client in clients:
            self.assertEqual([(await client.pull(f"who.{at}")).value for at in range(5)], list(range(5)))

    async def check_histories(self, clients: list[Client]) -> None:
        for name in ("kept.a", "lobby.a"):
            received: list[list[Any]] = [[] for _ in clients]
            for number, client in enumerate(clients):
                await retry_during_elections(partial(client.publish, f"{name}.first", 0))
                await retry_during_elections(partial(client.subscribe, name, received[number].append))
            await asyncio.gather(
                *(
                    retry_during_elections(partial(client.publish, name, at, idempotency_key=f"k{at}"))
                    for at, client in enumerate(clients)
                )
            )
            await until(partial(_all_have_same_events, received))

    async def check_queues(self, clients: list[Client]) -> None:
        for number, client in enumerate(clients):
            await retry_during_elections(partial(client.enqueue, "jobs", number, idempotency_key=f"k{number}"))
        taken: set[int] = set()
        at_second_worker = next(client for client in clients if not _is_on_first_worker(client))
        async for job in at_second_worker.consume("jobs", ack="explicit"):
            taken.add(job.value)
            await job.ack()
            if len(taken) == len(clients):
                break

    async def check_keys(self, clients: list[Client]) -> None:
        for number, client in enumerate(clients):
            await retry_during_elections(partial(client.pull, "$raft.put", {"key": "k", "value": str(number)}))
            reply = await retry_during_elections(partial(clients[number - 1].pull, "$raft.get", {"key": "k"}))
            self.assertEqual(reply.value["value"], str(number))
            await retry_during_elections(
                partial(client.pull, "$config.put", {"name": "app", "text": f"[{number}]", "format": "json"})
            )
            reply = await retry_during_elections(partial(clients[number - 1].pull, "$config.get", {"name": "app"}))
            self.assertEqual(reply.value["value"], [number])

    async def check_admin_operations(self, clients: list[Client]) -> None:
        """Check that every process reports three nodes."""
        for client in clients:
            view = (await client.pull("$admin.cluster.show", {})).value
            self.assertEqual(sorted(node["node"] for node in view["nodes"]), ["1", "2", "3"])
            for query, nodes in (({}, ["1", "1", "2", "2", "3"]), ({"node": "2"}, ["2", "2"])):
                ask = partial(client.pull, "$admin.session.list", query)
                await until_response(ask, partial(_lists_sessions_on, nodes))
        figures = await asyncio.to_thread(self.nodes.nodes[1].metrics)
        peers = {name: value for name, value in figures.items() if name.startswith("relay_cluster_messages_up")}
        self.assertEqual(peers, {f'relay_cluster_messages_up{{peer="{peer}"}}': 1 for peer in (2, 3)})

    async def check_will(self, subscriber: Client) -> None:
        """Check that a client's will is published when its worker dies."""
        received = Values()
        await subscriber.subscribe("status", received)
        address = "127.0.0.1", int(self.nodes.url(1).rpartition(":")[2])
        async with AsyncExitStack() as stack:
            for number in range(40):  # the kernel chooses the worker
                device = stack.enter_context(socket.create_connection(address))
                device.sendall(mqtt.connect(f"d{number}", will=("status", b"%d" % number, 0, False)))
                self.assertEqual(device.recv(4), b"\x20\x02\x00\x00")
            at_second_worker = next(
                client
                for client in await connect_to_each_worker(stack, self.nodes.url(1))
                if not _is_on_first_worker(client)
            )
            for name in range(24):  # these follow the wills, in every Raft group
                await retry_during_elections(partial(at_second_worker.publish, f"kept.behind.{name}", 0))
            os.kill(self.nodes.nodes[1].child_pids()[0], signal.SIGKILL)
            await until(lambda: received)


def _is_on_first_worker(client: Client) -> bool:
    return base64.urlsafe_b64decode(worker_of(client))[-1] == 0


def _all_have_same_events(received: list[list[Any]]) -> bool:
    places = [[(event.epoch, event.offset, event.value) for event in events] for events in received]
    return {value for *_, value in places[0]} == set(range(len(received))) and places == [places[0]] * len(received)


def _lists_sessions_on(nodes: list[str], answer: Any) -> bool:
    listing = answer.value
    return sorted(session["node"] for session in listing["sessions"]) == nodes and listing["answered"] == len(
        set(nodes)
    )
