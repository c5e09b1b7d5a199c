"""Deleting a realm removes all of its data, and none of another's."""

import asyncio
import secrets

from relay.client.aio import connect
from relay.errors import Unauthenticated
from relay.test.interop.topologies.behaviour import assert_equal, behaviour, fails_with
from relay.test.interop.topologies.endpoints import HOST, token_for
from relay.test.interop.topologies.fleet import WITHOUT_KEYS
from relay.test.support.polling import until, until_response

EMPTY = {
    "histories": [[], []],
    "values": [],
    "jobs": [],
    "dead": [],
    "paused": [],
    "inbox": 0,
    "memberships": [],
    "was_seen": False,
    "documents": [],
}


class Tenant:
    """A realm with data of every kind, under the same names as in every other realm."""

    def __init__(self, fleet, endpoint):
        self.name = f"tenant-{secrets.token_hex(4)}"
        self.token = token_for("ann", realm=self.name, iat=1)
        self._has_keys = fleet.topology not in WITHOUT_KEYS
        self._endpoint = endpoint

    async def api(self, operation, **request):
        return await self._endpoint.api(operation, realm=self.name, retry=True, **request)

    async def log_in(self):
        return await connect(f"tcp://{HOST}:{self._endpoint.port}", token=self.token)

    async def fill(self):
        for channel in ("memory.tenant", "durable.tenant", "plain.tenant"):
            await self.api("publish", channel=channel, body=self.name, retained=True, idempotency_key="only")
        async with await self.log_in() as client:
            await client.enqueue("jobs.tenant", "failed")
            job = await anext(aiter(client.consume("jobs.tenant")))
            await job.nack(dead=True)
        await self.api("queue.pause", queue="jobs.tenant")
        await self.api("enqueue", queue="jobs.tenant", body=self.name, idempotency_key="only")
        await self.api("push", name="note", user="ann", level=2, idempotency_key="only")
        await self.api("channel.subscribe", channel="plain.team", user="ann")
        if self._has_keys:
            await self.api("kv.save", name="prices", text="1")

        self.contents = {
            "histories": [[self.name], [self.name]],
            "values": ["durable.tenant", "memory.tenant", "plain.tenant"],
            "jobs": [self.name],
            "dead": ["failed"],
            "paused": ["jobs.tenant"],
            "inbox": 1,
            "memberships": ["plain.team"],
            "was_seen": True,
            "documents": ["prices"] if self._has_keys else [],
        }
        await self.wait_for(self.contents)
        return self

    async def read(self):
        histories = [await self.api("channel.history", channel=f"{kind}.tenant") for kind in ("memory", "durable")]
        jobs = await self.api("queue.peek", queue="jobs.tenant")
        dead = await self.api("queue.peek", queue="jobs.tenant", dead=True)
        user = await self.api("user.show", user="ann")
        documents = (await self.api("kv.documents"))["documents"] if self._has_keys else []
        return {
            "histories": [[message["body"] for message in page["messages"]] for page in histories],
            "values": [value["channel"] for value in (await self.api("retained.list"))["values"]],
            "jobs": [job["body"] for job in jobs["messages"]],
            "dead": [job["text"] for job in dead["messages"]],
            "paused": [queue["queue"] for queue in (await self.api("queue.list"))["queues"] if queue["paused"]],
            "inbox": user["inbox"],
            "memberships": [membership["channel"] for membership in user["memberships"]],
            "was_seen": bool(user["last_seen_at_ms"]),
            "documents": [document["name"] for document in documents],
        }

    async def wait_for(self, contents):
        await until_response(self.read, lambda found: found == contents)

    async def assert_is_deleted(self):
        await self.wait_for(EMPTY)
        assert await fails_with(Unauthenticated, self.log_in())


async def two_tenants(fleet):
    return await asyncio.gather(Tenant(fleet, fleet.b).fill(), Tenant(fleet, fleet.b).fill())


async def usage_of(endpoint, tenant):
    rows = (await endpoint.api("realm.list", search=tenant.name))["realms"]
    return [(row["queues"], row["waiting"], row["dead"], row["histories"] > 0, row["last_values"]) for row in rows]


@behaviour("messages and calls")
async def deleted_realm_is_empty_and_others_are_whole(fleet):
    leaving, staying = await two_tenants(fleet)
    await until_response(lambda: usage_of(fleet.a, leaving), lambda usage: usage == [(2, 2, 1, True, 3)])
    assert "\x1f" not in "".join(row["name"] for row in (await fleet.c.api("realm.list"))["realms"])
    clients = [await fleet.c.client("bob", {"realm": tenant.name}) for tenant in (leaving, staying)]

    await fleet.a.api("realm.delete", realm=leaving.name, confirm=staying.name, expected_status=422)
    await fleet.a.api("realm.delete", confirm=leaving.name, expected_status=422)
    assert_equal(await leaving.read(), leaving.contents)

    reply = await fleet.a.api("realm.delete", realm=leaving.name, confirm=leaving.name)
    assert_equal((reply["realm"], reply["missing"]), (leaving.name, []))
    await leaving.assert_is_deleted()
    await until_response(lambda: usage_of(fleet.a, leaving), lambda usage: usage == [])
    await until(lambda: clients[0].state == "closed", "the deleted realm's client to be closed")
    assert_equal(await staying.read(), staying.contents)
    await clients[1].publish("plain.still", 1)


@behaviour("queues and inboxes", "crash")
async def realm_is_deleted_while_a_node_is_killed(fleet):
    leaving, staying = await two_tenants(fleet)
    yield

    async def delete_and_read():
        await leaving.api("realm.delete", confirm=leaving.name)
        return await leaving.read()

    await until_response(delete_and_read, lambda found: found == EMPTY)
    await leaving.assert_is_deleted()
    await _wait_for_lasting_data(staying)


@behaviour("queues and inboxes", "outage")
async def deletion_of_a_realm_can_be_interrupted_and_repeated(fleet):
    deleted, interrupted = await two_tenants(fleet)
    staying = await Tenant(fleet, fleet.b).fill()
    await deleted.api("realm.delete", confirm=deleted.name)
    # The outage comes before, during or after this deletion.
    deletion = asyncio.ensure_future(fleet.a.try_api("realm.delete", realm=interrupted.name, confirm=interrupted.name))
    yield
    await asyncio.gather(deletion, return_exceptions=True)

    await deleted.assert_is_deleted()
    await interrupted.api("realm.delete", confirm=interrupted.name)
    await interrupted.assert_is_deleted()
    await _wait_for_lasting_data(staying)


async def _wait_for_lasting_data(tenant):
    """Wait for what no crash may lose. That excludes the history in memory, and the latest last-seen times."""

    def lasting(contents):
        return contents["histories"][1], *(contents[kind] for kind in ("jobs", "dead", "paused", "inbox", "documents"))

    await until_response(tenant.read, lambda found: lasting(found) == lasting(tenant.contents))
    await (await tenant.log_in()).close()
