"""The nodes that all sequences share, and the observer: a client with a sound network, which is also their operator."""

import asyncio
import contextlib
from collections import defaultdict

from relay import errors
from relay.client import ClientOptions, connect
from relay.test.interop.client.behaviour.harness import ACTIONS, SECRET, sign
from relay.test.interop.client.model import table
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess

FOREVER_S = 3000
"""Longer than any sequence, so that no timeout cleans up what a client has left behind."""
RETRY_S = 0.3
RETRIES_MAX = 400
SETTINGS = {
    "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "leeway_s": 0}], "expiry_warning_s": 1},
    "timing": {"resume_window_s": FOREVER_S, "handshake_timeout_s": 120},
    "history": {"reads_per_session_max": 1000, "idempotency_window_s": FOREVER_S},
    "channels": [{"pattern": "round_trip"}, {"pattern": "**", "history": {"kind": "durable"}}],
    "rooms": {
        "classes": [f"{table.__name__}:Table"],
        "nodes_timeout_s": 30,
        "lost_s": 60,
        "rooms_per_session_max": 100,
    },
    "queues": [{"pattern": "**", "backoff_s_min": 0, "deliveries_max": 1000, "idempotency_s": FOREVER_S}],
}


async def retried(request):
    """Repeat a request of the observer until the nodes are back."""
    for _ in range(RETRIES_MAX):
        with contextlib.suppress(errors.Unavailable, errors.ConnectionClosed, errors.DeadlineExceeded):
            return await request()
        await asyncio.sleep(RETRY_S)
    return await request()


class Deployment:
    """One node or a cluster, which runs during an ``async with`` block.

    Attributes:
        resumes: Whether the nodes let sessions resume.
        replies: For the argument of each call to the observer's procedures, the event that lets it reply.
    """

    def __init__(self, node_count, resumes=True):
        self.resumes = resumes
        settings = SETTINGS if resumes else SETTINGS | {"timing": SETTINGS["timing"] | {"resume_window_s": 0}}
        if node_count == 1:
            self.nodes = [NodeProcess(settings)]
        else:
            self.nodes = list(ClusterProcesses(node_count, **settings).nodes.values())
        self.replies = defaultdict(asyncio.Event)

    @property
    def is_cluster(self):
        return len(self.nodes) > 1

    async def __aenter__(self):
        async with contextlib.AsyncExitStack() as stack:
            for node in self.nodes:
                stack.callback(node.close)
                stack.callback(node.kill)
            await asyncio.gather(*(asyncio.to_thread(node.start) for node in self.nodes))

            permissions = {action: ["**"] for action in ACTIONS} | {"call": ["**", "$admin.**"]}
            self.observer = await connect(
                *(node.tcp for node in self.nodes),
                token=sign("observer", 86_400, permissions=permissions),
                keep_trying=True,
                options=ClientOptions(backoff_s_max=RETRY_S, close_timeout_s=0.1),
            )
            stack.push_async_callback(self.observer.close)
            await retried(lambda: self.observer.register("echo", self._echo, policy="last"))
            await retried(lambda: self.observer.register("echo_twice", self._echo_twice, policy="last"))
            self._stack = stack.pop_all()
        return self

    async def __aexit__(self, *_):
        await self._stack.aclose()

    async def _echo(self, call):
        await self.replies[tuple(call.value)].wait()
        return call.value

    async def _echo_twice(self, call):
        yield call.value
        yield await self._echo(call)

    async def operate(self, operation, **fields):
        """Run an admin operation, and return its result."""
        reply = await retried(lambda: self.observer.call(f"$admin.{operation}", fields))
        return reply.value

    async def publish(self, channel, value, **options):
        await retried(lambda: self.observer.publish(channel, value, idempotency_key=str(value), **options))

    async def enqueue(self, queue, value):
        """Store a job, and return its offset."""
        queued = await retried(lambda: self.observer.enqueue(queue, value, idempotency_key=str(value)))
        return queued.offset

    async def history(self, channel):
        page = await retried(lambda: self.observer.history(channel))
        return page.events

    async def members(self, channel):
        presence = await retried(lambda: self.observer.presence(channel))
        return presence.members

    async def list_players(self, room):
        """Return the ``info`` of a room's connected players."""
        try:
            reply = await self.operate("room.call", room=room, method="list_present")
        except errors.NotFound:
            return []
        return reply["result"]

    async def close_room(self, room):
        with contextlib.suppress(errors.NotFound):
            await self.operate("room.close", room=room)

    async def is_consuming(self, session, queue):
        workers = [each for each in await self.list_queue("workers", queue) if each["worker"] == session]
        if not workers or not workers[0]["running"]:
            return bool(workers)
        # A consumer that has stopped is listed until its jobs end, but no longer counted. After a change of
        # leader, it is counted again, but has no prefetch.
        info = await retried(lambda: self.observer.queue(queue, "info"))
        return info["consumers"] > 0 and workers[0]["prefetch"] > 0

    async def list_queue(self, subject, queue):
        """Return a queue's ``jobs`` or ``workers``."""
        try:
            page = await self.operate(f"queue.{subject}", queue=queue, limit=100)
        except errors.NotFound:
            return []
        return page.get(subject, [])


class Restart:
    """One restart for a batch of sequences, which begins when all have reached their step ``restart``.

    A single node is killed. The nodes of a cluster are stopped and started in turn. The sequences continue meanwhile,
    with a few steps at the beginning of each stop and each start.
    """

    def __init__(self, deployment, sequence_count):
        self.finished = asyncio.Event()
        self._deployment = deployment
        self._awaited_count = sequence_count
        self._all_arrived = asyncio.Event()
        self._stage = asyncio.Event()

    def arrive(self):
        self._awaited_count -= 1
        if not self._awaited_count:
            self._all_arrived.set()

    async def wait_for_next_stage(self):
        await self._stage.wait()

    async def run(self):
        await self._all_arrived.wait()
        for node in self._deployment.nodes:
            for action in (node.stop if self._deployment.is_cluster else node.kill, node.start):
                self._stage.set()
                self._stage.clear()
                await asyncio.to_thread(action)
        self._stage.set()
        self.finished.set()
