"""Checks that the count or acknowledgement that a sender gets equals what the clients of each protocol received.

The receivers connect to the first of two nodes. Each way of sending is tried from that node, and from the other one.
"""

import asyncio
import contextlib
import hashlib
import importlib
import itertools
import pkgutil
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from twisted.trial.unittest import SynchronousTestCase

import relay
from relay import errors
from relay.client.aio import connect
from relay.dialects.base import DialectProtocol
from relay.dialects.registry import SPECS_BY_NAME
from relay.test.interop.compat import with_majula
from relay.test.interop.compat.stage import API_KEY, LONG_TIMEOUT_S, Stage
from relay.test.interop.compat.with_fabrica import ACCOUNT_KEY
from relay.test.interop.delivery.receivers import (
    ANY_NAME,
    CALLS,
    EVENTS,
    JOBS,
    PUSHES,
    RECEIVERS,
    SERVER_SUBSCRIPTIONS,
    Centrifuge,
    Relay,
    Wamp,
    listeners,
)
from relay.test.support.fixtures.token import SECRET
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess, merged
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.settings import ALL_PERMISSIONS

SETTINGS = {
    "auth": {
        "order": ["jwt", "anonymous"],
        "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
        "janus": {"key": ACCOUNT_KEY.decode(), "permissions": ALL_PERMISSIONS},
    },
    "api": {
        "keys": [{"name": "tests", "hash": f"sha256${hashlib.sha256(API_KEY.encode()).hexdigest()}", "role": "admin"}]
    },
    "handlers": {"plugins": ["relay.test.interop.delivery.plugin:Delivery"]},
    "timing": {"heartbeat_s": LONG_TIMEOUT_S},
}
AWAY = {"pushes": [{"pattern": "**", "inbox": "away"}]}
"""This rule is added by a reload, because only the pushes that have no rule form runs."""
_markers = itertools.count()


class Answer(NamedTuple):
    """What a sender was told: how many clients have its message, and whether it is stored for later."""

    reached: int
    is_stored: bool = False


class Sender:
    """Sends through one node. Each way of sending takes a receiver and a value, and returns an ``Answer``."""

    def __init__(self, stage, client, web):
        self.stage = stage
        self.client = client
        self.web = web

    async def operate(self, operation, **request):
        headers = {"Authorization": f"Bearer {API_KEY}"}
        status, result = await self.stage.http(self.web, f"/api/v1/{operation}", request, headers, key=False)
        assert status == 200 or "no_receiver" in str(result), result
        return result

    async def push(self, name, value, **options):
        try:
            result = await self.client.push(name, value, **options)
        except errors.NoReceiver:
            return Answer(0)
        return Answer(result.reached or 0, bool(result.offset))

    async def publication(self, receiver, value):
        return Answer((await self.client.publish(receiver.name, value)).reached)

    async def publication_with_a_free_name(self, receiver, value):
        return Answer((await self.client.publish(receiver.free_name, value)).reached)

    async def publication_to_a_server_subscription(self, receiver, value):
        return Answer((await self.client.publish(receiver.granted, value)).reached)

    async def publication_over_http(self, receiver, value):
        return Answer((await self.operate("publish", channel=receiver.name, body=value)).get("reached", 0))

    async def direct_message(self, receiver, value):
        return await self.push(receiver.name, value, user=receiver.user)

    async def direct_message_with_a_free_name(self, receiver, value):
        return await self.push(receiver.free_name, value, user=receiver.user)

    async def direct_message_over_http(self, receiver, value):
        result = await self.operate("push", name=receiver.name, user=receiver.user, body=value)
        return Answer(result.get("reached", 0), "offset" in result)

    async def direct_message_from_a_handler(self, receiver, value):
        result = await self.client.call("notify", {"user": receiver.user, "name": receiver.name, "value": value})
        _, reached = result.value
        return Answer(reached)

    async def inbox_message(self, receiver, value):
        return await self.push(receiver.name, value, user=receiver.user, level=1)

    async def call(self, receiver, value):
        try:
            await self.client.call(receiver.name, value, user=receiver.user, timeout_s=TIMEOUT_S / 2)
        except errors.RelayError as error:
            if error.outcome == "not_done":
                return Answer(0)
            return f"{error.label}, with the outcome {error.outcome}"
        return Answer(1)

    async def job(self, receiver, value):
        await self.client.enqueue(receiver.name, value)
        return Answer(int(JOBS in receiver.receives), is_stored=JOBS not in receiver.receives)


LIVE_WAYS = {
    Sender.publication: {EVENTS},
    Sender.publication_with_a_free_name: {EVENTS, ANY_NAME},
    Sender.publication_to_a_server_subscription: {SERVER_SUBSCRIPTIONS},
    Sender.publication_over_http: {EVENTS},
    Sender.direct_message: {PUSHES},
    Sender.direct_message_with_a_free_name: {PUSHES, ANY_NAME},
    Sender.direct_message_over_http: {PUSHES},
    Sender.direct_message_from_a_handler: {PUSHES},
    Sender.call: {CALLS},
}
"""The ways of sending that store nothing, each with what a client must be able to receive."""
AWAY_WAYS = (Sender.direct_message, Sender.direct_message_with_a_free_name, Sender.direct_message_over_http)


def new_value():
    return {"marker": f"<{next(_markers)}>"}


class Crossing:
    """Sends to connected receivers, and collects each difference between an answer, a delivery and the expectation."""

    def __init__(self, stage, senders, receivers):
        self.stage = stage
        self.senders = senders
        self.receivers = receivers
        self.problems = []
        self._logs = {receiver: [] for receiver in receivers}
        self._arrivals = asyncio.Condition()

    async def record(self, receiver):
        while True:
            message = await receiver.receive()
            async with self._arrivals:
                self._logs[receiver].append(repr(message))
                self._arrivals.notify_all()

    def _count(self, receiver, marker):
        return sum(marker in message for message in self._logs[receiver])

    async def _wait_for(self, receiver, marker):
        async with self._arrivals:
            await self._arrivals.wait_for(lambda: self._count(receiver, marker))

    async def count_received(self, receiver, value):
        """Return how often a value has arrived before a message that is sent now."""
        last = new_value()
        marker = await receiver.request_marker() or last["marker"]
        sender = self.senders["the same node"]
        if EVENTS in receiver.receives:
            await sender.publication(receiver, last)
        elif receiver.receives:
            await sender.push(receiver.name, last, user=receiver.user, level=0)  # A rule must not store it.
        await self._wait_for(receiver, marker)
        count = self._count(receiver, value["marker"])
        self._logs[receiver].clear()
        return count

    def compare(self, receiver, way, origin, answer, received, expected, copies=None):
        if answer != expected or received != (expected.reached if copies is None else copies):
            label = f"{type(receiver).__name__}, {way} from {origin}"
            self.problems.append(f"{label}: answered {answer}, received {received}, expected {expected}")

    async def try_way(self, receiver, way, expected, copies=None):
        """Send from each node. Return the values whose answers say that they are stored."""
        stored = []
        for origin, sender in self.senders.items():
            value = new_value()
            answer = await way(sender, receiver, value)
            if way is Sender.job and expected.reached:
                await self._wait_for(receiver, value["marker"])  # A job is acknowledged before it is delivered.
            received = await self.count_received(receiver, value)
            self.compare(receiver, way.__name__, origin, answer, received, expected, copies)
            if isinstance(answer, Answer) and answer.is_stored:
                stored.append(value)
        return stored

    async def check_stored(self, receiver, queue, values):
        """Check that a client of relay's own protocol gets exactly ``values`` from a queue."""
        async with await connect(self.stage.url, user=receiver.user) as client:
            last = new_value()
            if queue == "$inbox":
                await client.push("last", last, user=receiver.user, level=1)
            else:
                await client.enqueue(queue, last)
            found = []
            async for delivery in client.consume(queue):
                async with delivery:
                    found.append(delivery.value)
                if delivery.value == last:
                    break
        if found != [*values, last]:
            self.problems.append(f"{type(receiver).__name__}: {queue} has {found[:-1]}, expected {values}")

    async def try_live_ways(self, receiver):
        for way, needs in LIVE_WAYS.items():
            await self.try_way(receiver, way, Answer(int(needs <= set(receiver.receives))))

    async def try_storing_ways(self, receiver):
        is_worker = JOBS in receiver.receives
        jobs = await self.try_way(receiver, Sender.job, Answer(int(is_worker), not is_worker))
        if not is_worker:
            await self.check_stored(receiver, receiver.name, jobs)

        stored = await self.try_way(receiver, Sender.inbox_message, Answer(0, is_stored=True))
        for way in AWAY_WAYS:
            is_received = LIVE_WAYS[way] <= set(receiver.receives)
            is_confirmed = is_received and isinstance(receiver, (Relay, Wamp, Centrifuge))  # Others give no receipts.
            stored += await self.try_way(receiver, way, Answer(int(is_confirmed), not is_confirmed), int(is_received))
        await self.check_stored(receiver, "$inbox", stored)

    async def try_with_a_second_device(self, receiver):
        """Push to a user who also has a newer session of relay's own protocol, which takes runs of frames."""
        expected = 1 + (PUSHES in receiver.receives)
        async with await connect(self.stage.url, user=receiver.user):
            for origin, sender in self.senders.items():
                value = new_value()
                result = await sender.client.push(receiver.name, value, user=receiver.user)
                received = 1 + await self.count_received(receiver, value)
                for field in ("addressed", "reached"):
                    answer = Answer(getattr(result, field))
                    self.compare(receiver, f"{field} with two devices", origin, answer, received, Answer(expected))

    async def try_broadcast(self):
        for origin, sender in self.senders.items():
            value = new_value()
            answer = await sender.push("everybody", value, all=True)
            counts = await asyncio.gather(*(self.count_received(receiver, value) for receiver in self.receivers))
            received = sum(counts) + len(self.senders)
            if answer.reached != received:
                self.problems.append(f"broadcast from {origin}: answered {answer}, received {received}")


class CountsMixin:
    """Subclasses implement ``create_nodes``."""

    def test_answers_equal_what_is_received(self):
        nodes = self.create_nodes()
        ways = [listeners() for _ in nodes]
        for node, own_ways in zip(nodes, ways, strict=True):
            self.addCleanup(node.close)
            node.config = merged(node.config, SETTINGS)
            node.config["listeners"] += [way.listener({}) for way in own_ways.values()]
        nodes[0].config["majula"] = with_majula.SECTION
        nodes[1].config["listeners"].remove(ways[1]["majula"].listener({}))
        with ThreadPoolExecutor() as pool:
            list(pool.map(NodeProcess.start, nodes))

        problems = asyncio.run(self.cross(nodes, ways))
        if problems:
            self.fail("\n".join(sorted(problems)))

    async def cross(self, nodes, ways):
        async with Stage(nodes[0].tcp, "", None) as stage, asyncio.timeout(4 * TIMEOUT_S):
            senders = {}
            for origin, node, own_ways in zip(("the same node", "another node"), nodes, ways, strict=True):
                client = await stage.enter_async_context(await connect(node.tcp, user=stage.unique_name()))
                senders[origin] = Sender(stage, client, own_ways["web"])
            await self.wait_until_linked(senders.values())

            receivers = [receiver_class(stage, ways[0]) for receiver_class in RECEIVERS]
            await asyncio.gather(*(receiver.log_in() for receiver in receivers))
            # Some protocols do not confirm subscriptions. This one is confirmed after the earlier ones are announced.
            await senders["the same node"].client.subscribe("announced.*")

            crossing = Crossing(stage, senders, receivers)
            tasks = [asyncio.create_task(crossing.record(receiver)) for receiver in receivers]
            tasks.append(asyncio.create_task(self.try_all_ways(crossing, nodes)))
            finished, recording = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            for task in recording:
                task.cancel()
            await asyncio.gather(*finished)  # A receiver stops recording only if it fails.
            return crossing.problems

    async def try_all_ways(self, crossing, nodes):
        await asyncio.gather(*map(crossing.try_live_ways, crossing.receivers))
        await crossing.try_broadcast()
        await asyncio.gather(*map(crossing.try_with_a_second_device, crossing.receivers))
        await self.add_away_rule(nodes, crossing.senders.values())
        await asyncio.gather(*map(crossing.try_storing_ways, crossing.receivers))

    async def wait_until_linked(self, senders):
        for sender in senders:
            while True:
                sessions = await sender.operate("session.list")
                if sessions.get("answered") == 2:
                    break
                await asyncio.sleep(0.1)

    async def add_away_rule(self, nodes, senders):
        for node, sender in zip(nodes, senders, strict=True):
            node.config |= AWAY
            node.write_config()
            await sender.operate("node.reload")


class ClusterTests(CountsMixin, SynchronousTestCase):
    def create_nodes(self):
        return list(ClusterProcesses(voters=2, cluster={"profile": "wan"}).nodes.values())


class RedisTests(CountsMixin, SynchronousTestCase):
    """On Redis, nodes look users up instead of announcing them."""

    def create_nodes(self):
        redis = self.enterContext(contextlib.closing(RedisProcess()))
        redis.start()
        return [NodeProcess({"redis": {"address": redis.address}, "store": {"kind": "redis"}}) for _ in range(2)]


def subclasses_of(base):
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses_of(subclass)


class CompletenessTests(SynchronousTestCase):
    def test_every_dialect_has_a_receiver(self):
        """A new dialect needs a class in ``receivers``, or its name in the one that covers its ``send`` method."""
        for package in ("compat", "dialects", "protocols"):
            for module in pkgutil.walk_packages([f"{relay.__path__[0]}/{package}"], f"relay.{package}."):
                importlib.import_module(module.name)
        names = {
            dialect.name
            for dialect in subclasses_of(DialectProtocol)
            if dialect.name and dialect.__module__.startswith(("relay.compat", "relay.dialects", "relay.protocols"))
        }
        self.assertEqual(names | set(SPECS_BY_NAME), {name for receiver in RECEIVERS for name in receiver.dialects})
