"""The admin operations, each sent to a process other than the one that has its subject."""

import asyncio
import time
from functools import partial

from relay.client.aio import connect
from relay.test.interop.topologies.behaviour import (
    SETTLE_S,
    assert_becomes,
    assert_equal,
    assert_receives,
    behaviour,
)
from relay.test.interop.topologies.endpoints import HOST, http_request, new_user, token_for
from relay.test.interop.topologies.fleet import FOUNDERS
from relay.test.support.polling import until, until_response
from relay.test.support.scenarios.workers import Values
from relay.util.ports import free_port

DAY_S = 86_400


def column(rows, name):
    return [row[name] for row in rows]


@behaviour("admin api")
async def api_pushes_to_a_user(fleet):
    user = new_user()
    values = Values()
    await fleet.b.client(user, on_unclaimed=values)
    assert_equal((await fleet.a.api("push", name="note", user=user, body=1))["reached"], 1)
    await assert_receives(values, [1])


@behaviour("admin api")
async def api_finds_and_calls_a_procedure(fleet):
    provider = await fleet.b.client()
    await provider.register("double", lambda call: call.value * 2)
    assert_equal(column((await fleet.a.api("procedure.list", pattern="double"))["procedures"], "provided"), [1])
    providers = (await fleet.c.api("procedure.show", procedure="double"))["providers"]
    assert_equal(column(providers, "session"), [provider.welcome.session])
    assert_equal((await fleet.a.api("call", name="double", body=2))["body"], 4)


@behaviour("admin api")
async def api_publishes_in_bulk(fleet):
    values = await fleet.b.subscribe("bulk.*")
    assert_equal((await fleet.a.api("broadcast", channels=["bulk.1", "bulk.2"], body=1))["reached"], 2)
    await fleet.a.api("batch", steps=[{"publish": {"channel": "bulk.1", "body": body}} for body in (2, 3)])
    await assert_receives(values, [1, 1, 2, 3])


@behaviour("admin api")
async def channel_views_count_all_members(fleet):
    channel = "plain.counted"
    for endpoint in (fleet.b, fleet.c):
        await endpoint.subscribe(channel)
    assert_equal(column((await fleet.a.api("channel.list", pattern=channel))["channels"], "members"), [2])
    assert_equal((await fleet.a.api("channel.show", channel=channel))["members"], 2)
    assert_equal((await fleet.a.api("channel.presence", channel=channel))["count"], 2)


@behaviour("admin api")
async def removed_member_receives_nothing(fleet):
    user = new_user()
    await fleet.b.subscribe("plain.removed", user)
    assert_equal((await fleet.a.api("channel.remove", channel="plain.removed", user=user))["sessions"], 1)
    assert_equal((await fleet.c.publish("plain.removed", 1)).reached, 0)


@behaviour("histories")
async def api_finds_and_reads_a_history(fleet):
    await fleet.b.publish("durable.read", 1, 2)
    assert_equal(column((await fleet.a.api("channel.history", channel="durable.read"))["messages"], "body"), [1, 2])
    channels = (await fleet.c.api("channel.list", pattern="durable.read", stored=True))["channels"]
    assert_equal(column(channels, "channel"), ["durable.read"])


@behaviour("queues and inboxes")
async def queue_is_counted_and_purged_once(fleet):
    for endpoint in fleet.endpoints:
        await endpoint.api("enqueue", queue="jobs.purged", body=1)
    assert_equal(column((await fleet.a.api("queue.list", pattern="jobs.purged"))["queues"], "waiting"), [3])
    assert_equal((await fleet.b.api("queue.purge", queue="jobs.purged"))["messages"], 3)
    assert_equal((await fleet.c.api("queue.peek", queue="jobs.purged"))["messages"], [])


@behaviour("queues and inboxes")
async def overdue_job_is_reported_anywhere(fleet):
    await fleet.b.api("enqueue", queue="jobs.overdue", body=1)
    await until_response(
        lambda: fleet.a.api("queue.list", pattern="jobs.overdue", order="overdue"),
        lambda page: any(column(page["queues"], "overdue_ms")),
    )


@behaviour("queues and inboxes")
async def queue_is_paused_everywhere(fleet):
    values = await fleet.b.consume("jobs.paused")
    await fleet.a.api("queue.pause", queue="jobs.paused")
    await fleet.c.api("enqueue", queue="jobs.paused", body=1)
    await assert_receives(values, [])
    await fleet.c.api("queue.resume", queue="jobs.paused")
    await assert_receives(values, [1])


@behaviour("queues and inboxes")
async def dead_letters_are_managed_anywhere(fleet):
    async with await fleet.b.client() as client:
        jobs = aiter(client.consume("jobs.dead"))
        for value in ("removed", "requeued"):
            await client.enqueue("jobs.dead", value)
            job = await anext(jobs)
            await job.nack(dead=True)

    first, second = column((await fleet.a.api("queue.peek", queue="jobs.dead", dead=True))["messages"], "offset")
    assert_equal((await fleet.a.api("queue.remove", queue="jobs.dead", offsets=[first]))["messages"], 1)
    assert_equal((await fleet.c.api("queue.requeue", queue="jobs.dead", offsets=[second]))["messages"], 1)
    await assert_receives(await fleet.a.consume("jobs.dead"), ["requeued"])


async def enqueue_for_tomorrow(endpoint, queue, body, **options):
    tomorrow_ms = int((time.time() + DAY_S) * 1000)
    return (await endpoint.api("enqueue", queue=queue, body=body, deliver_at=tomorrow_ms, **options))["offset"]


@behaviour("queues and inboxes")
async def tracked_job_is_followed_anywhere(fleet):
    async with await fleet.b.client() as worker, await fleet.c.client() as follower:
        await worker.consume("jobs.tracked", lambda job: job.value + 1, track=True)
        handle = (await fleet.a.api("enqueue", queue="jobs.tracked", body=1, track=True))["handle"]
        statuses = [status async for status in follower.follow_job(handle)]
    assert_equal((statuses[-1].state, statuses[-1].result), ("done", 2))


@behaviour("queues and inboxes")
async def tracked_job_is_cancelled_anywhere(fleet):
    handle = (await fleet.a.api("enqueue", queue="jobs.unwanted", track=True))["handle"]
    assert_equal((await fleet.b.api("job.cancel", handle=handle))["outcome"], "cancelled")
    assert_equal((await fleet.c.api("job.status", handle=handle))["state"], "cancelled")


@behaviour("queues and inboxes")
async def realm_with_a_ready_job_is_found_anywhere(fleet):
    realm = new_user()
    await fleet.a.api("enqueue", queue="jobs.tenants", realm=realm)
    for endpoint in fleet.endpoints:
        await until_response(
            lambda endpoint=endpoint: endpoint.api("queue.turn", queue="jobs.tenants"),
            lambda reply: reply["ready_realm"] == realm,
        )


@behaviour("queues and inboxes")
async def results_are_purged_anywhere(fleet):
    handle = (await fleet.a.api("enqueue", queue="jobs.forgotten", track=True))["handle"]
    await fleet.a.api("job.cancel", handle=handle)
    assert_equal((await fleet.b.api("queue.forget", queue="jobs.forgotten"))["messages"], 1)
    assert_equal((await fleet.c.api("job.status", handle=handle))["state"], "gone")


@behaviour("queues and inboxes")
async def one_job_is_found_cancelled_or_run_anywhere(fleet):
    queue = "jobs.single"
    values = await fleet.b.consume(queue)
    cancelled = await enqueue_for_tomorrow(fleet.a, queue, "cancelled")
    withdrawn = await enqueue_for_tomorrow(fleet.b, queue, "withdrawn", cancel_key="secret")
    advanced = await enqueue_for_tomorrow(fleet.c, queue, "advanced")

    found = await fleet.a.api("queue.jobs", queue=queue, state="delayed", search="ADVAN")
    assert_equal(column(found["jobs"], "offset"), [advanced])
    assert_equal((await fleet.b.api("queue.job", queue=queue, offset=cancelled))["job"]["body"], "cancelled")

    assert_equal((await fleet.c.api("queue.cancel", queue=queue, offset=cancelled))["outcome"], "cancelled")
    for cancel_key, outcome in (("wrong", "gone"), ("secret", "cancelled")):
        reply = await fleet.a.api("queue.withdraw", queue=queue, offset=withdrawn, cancel_key=cancel_key)
        assert_equal(reply["outcome"], outcome)
    assert_equal((await fleet.a.api("queue.run", queue=queue, offset=advanced))["outcome"], "waiting")
    await assert_receives(values, ["advanced"])

    async def is_empty():
        return not (await fleet.c.api("queue.jobs", queue=queue))["jobs"]

    await until(is_empty, "the job's acknowledgement")
    assert_equal(column((await fleet.a.api("queue.list", pattern=queue))["queues"], "waiting"), [0])


@behaviour("queues and inboxes")
async def workers_are_listed_anywhere(fleet):
    users = new_user(), new_user()
    for endpoint, user in zip((fleet.b, fleet.c), users, strict=True):
        await endpoint.consume("jobs.staffed", user)
    workers = (await fleet.a.api("queue.workers", queue="jobs.staffed"))["workers"]
    assert_equal(sorted(column(workers, "user")), sorted(users))
    for worker in workers:
        session = (await fleet.a.api("session.show", session=worker["worker"]))["session"]
        assert_equal(worker["node"], session["node"])


@behaviour("admin api")
async def job_of_a_named_node_is_cancelled(fleet):
    offset = await enqueue_for_tomorrow(fleet.b, "jobs.named", 1)
    (queue,) = (await fleet.a.api("queue.list", pattern="jobs.named"))["queues"]
    (node,) = queue["nodes"] or [""]
    job = {"queue": "jobs.named", "node": node}
    assert_equal(column((await fleet.a.api("queue.jobs", **job))["jobs"], "offset"), [offset])
    assert_equal((await fleet.c.api("queue.cancel", offset=offset, **job))["outcome"], "cancelled")
    assert_equal((await fleet.b.api("queue.peek", queue="jobs.named"))["messages"], [])


@behaviour("admin api")
async def schedule_is_listed_once(fleet):
    (schedule,) = (await fleet.a.api("schedule.list"))["schedules"]
    assert_equal((schedule["schedule"], schedule["queue"]), ("due", "jobs.due"))
    assert 0 < schedule["run_at_ms"] / 1000 - time.time() <= DAY_S, schedule


@behaviour("admin api")
async def retained_values_are_browsed_and_deleted_anywhere(fleet):
    channels = ["durable.browsed", "memory.browsed", "plain.browsed"]
    for channel in channels:
        await fleet.b.api("publish", channel=channel, body=channel, retained=True)

    def browse(endpoint, **paging):
        return endpoint.api("retained.list", search="BROWSED", **paging)

    for endpoint in (fleet.a, fleet.c):
        await until_response(partial(browse, endpoint), lambda page: column(page["values"], "body") == channels)
    first = await browse(fleet.a, limit=2)
    rest = await browse(fleet.c, after=first["next"])
    assert_equal(column(first["values"] + rest["values"], "channel"), channels)
    listed = await fleet.a.api("channel.list", search="plain.brow", stored=True)
    assert_equal(column(listed["channels"], "channel"), ["plain.browsed"])
    shown = await fleet.c.api("channel.show", channel="plain.browsed")
    assert_equal(column(shown["retained"], "body"), ["plain.browsed"])

    for value in first["values"] + rest["values"]:
        assert (await fleet.a.api("retained.delete", channel=value["channel"], node=value.get("node", "")))["deleted"]
    for endpoint in fleet.endpoints:
        await until_response(partial(browse, endpoint), lambda page: not page["values"])


@behaviour("admin api")
async def bridges_and_ended_problems_cover_all_nodes(fleet):
    node_count = len((await fleet.a.api("cluster.show"))["nodes"]) or 1
    for reply in (await fleet.a.api("bridge.list"), await fleet.b.api("problem.list")):
        assert_equal((reply["answered"], reply["missing"]), (node_count, []))


@behaviour("admin api")
async def running_work_is_gathered_from_all_nodes(fleet):
    node_count = len((await fleet.a.api("cluster.show"))["nodes"]) or 1
    reply = await fleet.b.api("application.running", longer_than_s=0)
    assert_equal((reply["answered"], reply["missing"]), (node_count, []))


@behaviour("admin api")
async def procedures_are_described_anywhere(fleet):
    for endpoint in (fleet.a, fleet.b):
        document = (await endpoint.api("application.openapi"))["openapi"]
        assert_equal(document["paths"]["/call/shop.enrol"]["post"]["operationId"], "shop.enrol")


@behaviour("admin api")
async def plugins_and_their_errors_are_listed_anywhere(fleet):
    for endpoint in (fleet.b, fleet.c):
        await endpoint.client(f"unlucky-{new_user()}")

    (shop,) = (await fleet.a.api("application.list", search="shop"))["parts"]
    assert_equal((shop["procedures"].count("shop.enrol"), shop["hooks"]), (1, ["before_publish", "session_started"]))
    assert_equal(set(column(shop["instances"], "state")), {"running"})

    page = await fleet.a.api("application.errors", name="shop", tracebacks=True, limit=1)
    errors = page["errors"]
    if page["next"]:
        errors += (await fleet.b.api("application.errors", name="shop", tracebacks=True, after=page["next"]))["errors"]
    assert_equal((sum(column(errors, "count")), shop["errors"]), (2, 2))
    places = {(instance["node"], instance["worker"]) for instance in shop["instances"]}
    for error in errors:
        assert "in session_started" in error["traceback"]
        assert (error["node"], error["worker"]) in places


@behaviour("admin api")
async def operator_follows_a_channel_from_anywhere(fleet):
    async with fleet.a.stream("channel.follow", channel="followed.*") as events:
        assert (await anext(events))["subscribed"]
        await asyncio.sleep(SETTLE_S)
        await fleet.b.api("publish", channel="followed.1", text="hello")
        event = await anext(events)
    assert_equal((event["channel"], event["text"]), ("followed.1", "hello"))


@behaviour("queues and inboxes")
async def inbox_is_counted_once(fleet):
    user = new_user()
    await fleet.b.api("push", name="note", user=user, level=1, body=1)
    assert_equal(column([await endpoint.api("user.show", user=user) for endpoint in fleet.endpoints], "inbox"), [1] * 3)


@behaviour("admin api")
async def user_and_session_are_found_anywhere(fleet):
    user = new_user()
    client = await fleet.b.client(user)
    await fleet.c.client(user)
    assert_equal((await fleet.a.api("session.show", session=client.welcome.session))["session"]["user"], user)
    assert_equal(column((await fleet.a.api("user.list", search=user))["users"], "sessions"), [2])
    assert_equal((await fleet.a.api("user.show", user=user))["sessions"], 2)


@behaviour("admin api")
async def client_is_asked_for_a_new_token(fleet):
    user = new_user()
    tokens = []

    def create_token():
        tokens.append(token_for(user, jti=f"{user}-{len(tokens)}"))
        return tokens[-1]

    async with await connect(f"tcp://{HOST}:{fleet.b.port}", token=create_token):
        assert_equal((await fleet.a.api("session.refresh", user=user, within_s=5))["sessions"], 1)
        await assert_becomes(lambda: len(tokens), 2)


@behaviour("admin api")
async def issued_token_is_valid_until_revoked(fleet):
    issued = await fleet.a.api("token.issue", user=new_user())
    assert (await fleet.b.api("token.check", token=issued["token"]))["valid"]
    await fleet.c.api("token.revoke", token=issued["id"])
    assert not (await fleet.b.api("token.check", token=issued["token"]))["valid"]


@behaviour("webhooks", "exclusive")
async def waiting_webhooks_are_seen_anywhere(fleet):
    user = new_user()
    fleet.webhook.rejected_users.add(user)
    await fleet.b.client(user)
    await until_response(lambda: fleet.a.api("webhook.list"), lambda reply: reply["webhooks"][0]["waiting"] >= 2)
    assert (await fleet.c.api("webhook.retry", webhook="test"))["waiting"] >= 2
    fleet.webhook.rejected_users.remove(user)
    await assert_becomes(lambda: fleet.webhook.events_of(user), ["session_started", "user_online"])


@behaviour("admin api")
async def another_node_is_inspected(fleet):
    node = await fleet.number_of(fleet.b)
    welcome = (await fleet.b.client()).welcome
    assert_equal((await fleet.a.api("node.show", node=node))["node"], welcome.node)
    assert_equal((await fleet.a.api("node.config", node=node))["file"], str(fleet.b.node.file))
    assert (await fleet.a.api("node.log", node=node, search=f"{fleet.b.node.web}"))["lines"]


@behaviour("admin api")
async def statistics_cover_all_nodes(fleet):
    nodes = (await fleet.a.api("cluster.show"))["nodes"]
    figures = await fleet.b.api("node.figures", node="all")
    assert_equal((figures["answered"], figures["missing"]), (len(nodes) or 1, []))


@behaviour("admin api")
async def charts_include_another_nodes_sessions(fleet):
    clients = [await fleet.b.client() for _ in range(3)]

    def has_the_sessions(charts):
        (sessions,) = [series["values"] for series in charts["series"] if series["figure"] == "sessions"]
        return max(sessions, default=0) >= len(clients) and not charts["silent"]

    await until_response(lambda: fleet.a.api("node.charts"), has_the_sessions)


@behaviour("admin api")
async def rejections_are_listed_anywhere(fleet):
    user = new_user()
    client = await fleet.b.client(user, claims={"permissions": {}})
    await client.publish("plain.forbidden", 1, ack=False)
    await until_response(lambda: fleet.a.api("node.refusals", search=user), lambda reply: reply["refusals"])


@behaviour("admin api")
async def message_is_traced_from_anywhere(fleet):
    user = new_user()
    client = await fleet.b.client(user)
    async with fleet.a.stream("trace", channel="plain.traced") as events:
        await asyncio.sleep(SETTLE_S)
        await client.publish("plain.traced", 1)
        event = await anext(event async for event in events if event.get("name") == "plain.traced")
    assert_equal(event["user"], user)


@behaviour("admin api")
async def log_level_of_another_node_changes(fleet):
    node = await fleet.number_of(fleet.b)
    await fleet.a.api("logger.set", node=node, logger="relay.proxy", level="error")
    assert "relay.proxy" in column((await fleet.b.api("logger.list"))["loggers"], "logger")
    await fleet.c.api("logger.reset", node=node, logger="relay.proxy")
    assert "relay.proxy" not in column((await fleet.b.api("logger.list"))["loggers"], "logger")


@behaviour("admin api", "exclusive")
async def another_node_is_profiled(fleet):
    taken = await fleet.a.api("node.profile", node=await fleet.number_of(fleet.b), seconds=0.1)
    assert_equal(taken.get("missing", []), [])
    assert taken["profiles"] and all(column(taken["profiles"], "data"))


@behaviour("admin api", "exclusive")
async def another_node_reloads_its_configuration(fleet):
    node = await fleet.number_of(fleet.b)
    config = fleet.b.node.config
    config["limits"] = config["limits"] | {"subscriptions_max": 77}
    fleet.b.node.write_config()
    assert (await fleet.a.api("node.check", node=node))["live"]
    await fleet.a.api("node.reload", node=node)
    assert_equal((await fleet.b.api("node.check"))["live"], [])


@behaviour("admin api", "exclusive")
async def listener_of_another_node_starts_and_stops(fleet):
    node = await fleet.number_of(fleet.b)
    port = free_port()
    settings = {"address": f"tcp:{port}:interface={HOST}", "protocols": ["http"]}
    count_before = count_listening(await fleet.b.api("listener.list"))
    await fleet.a.api("listener.start", node=node, listener="extra", settings=settings)
    assert port in column((await fleet.b.api("listener.list"))["listeners"], "port")
    status, _, _ = await http_request(port, "/readyz")
    assert_equal(status, 200)

    await fleet.c.api("listener.stop", node=node, listener="extra", over_s=0)
    await until_response(lambda: fleet.b.api("listener.list"), lambda reply: count_listening(reply) == count_before)


def count_listening(reply):
    return column(reply["listeners"], "state").count("listening")


def proxy_table(fleet):
    return {
        "routes": [{"host": "site.test", "pool": "site"}],
        "pools": [{"name": "site", "backends": [{"address": f"{HOST}:{fleet.webhook.port}"}]}],
    }


async def proxy_status(endpoint):
    status, _, _ = await http_request(endpoint.node.stream, "/", headers={"Host": "site.test"})
    return status


@behaviour("admin api", "exclusive")
async def proxy_of_another_node_is_managed(fleet):
    node = await fleet.number_of(fleet.b)
    backend = {"node": node, "pool": "site", "backend": "tunnel:spare"}
    empty = await fleet.a.api("proxy.set", node=node, table={})
    await fleet.a.api("proxy.set", node=node, table=proxy_table(fleet))
    assert_equal(await proxy_status(fleet.b), 200)
    assert "site" in column((await fleet.c.api("proxy.show", node=node))["backends"], "pool")

    await fleet.a.api("proxy.add", **backend)
    assert "tunnel:spare" in str(await fleet.b.api("proxy.get"))
    await fleet.c.api("proxy.drain", **backend)
    removed = await fleet.a.api("proxy.remove", **backend)
    assert_equal(removed["version"], empty["version"] + 4)
    assert removed in (await fleet.b.api("proxy.versions"))["versions"]

    await fleet.c.api("proxy.rollback", node=node, version=empty["version"])
    assert_equal(await proxy_status(fleet.b), 404)


@behaviour("proxy tables", "exclusive")
async def proxy_table_applies_everywhere(fleet):
    await fleet.a.api("proxy.set", table=proxy_table(fleet))
    assert_equal([await proxy_status(endpoint) for endpoint in fleet.endpoints], [200] * 3)


@behaviour("admin api", "first")
async def another_node_is_drained(fleet):
    node = await fleet.number_of(fleet.b)
    client = await fleet.b.client()
    await fleet.a.api("drain.start", node=node, over_s=0)
    try:
        async with fleet.b.stream("drain.follow") as events:
            await anext(event async for event in events if event["state"] == "drained")
        await until_response(lambda: fleet.c.api("drain.show", node=node), lambda reply: reply["state"] == "drained")
        await assert_becomes(lambda: client.state == "ready", False)
    finally:
        await fleet.c.api("drain.cancel", node=node)
    await assert_becomes(lambda: client.state, "ready")


@behaviour("admin api", "last")
async def only_a_cluster_changes_leaders_and_members(fleet):
    number = FOUNDERS + 1
    if "cluster" not in fleet.a.node.config:
        for operation in ("transfer", "add", "promote", "remove"):
            await fleet.a.api(f"cluster.{operation}", node=number, expected_status=409)
        return

    assert_equal((await fleet.a.api("cluster.transfer", node=3))["leader"], "3")
    await asyncio.gather(fleet.add_node(learner=number), fleet.a.api("cluster.add", node=number, retry=True))
    assert str(number) in (await fleet.b.api("cluster.promote", node=number, retry=True))["voters"]
    assert_equal((await fleet.a.api("cluster.remove", node=number, retry=True))["voters"], ["1", "2", "3"])


@behaviour("admin api", "last")
async def another_node_is_restarted(fleet):
    node = fleet.b.node
    started = f"is running (pid {node.pid})"
    count = node.log.count(started)
    reply = await fleet.a.api("node.restart", node=await fleet.number_of(fleet.b))
    assert_equal(int(reply["pid"]), node.pid)
    await until(lambda: node.log.count(started) > count, "the node to run again")


@behaviour("admin api", "freeze")
async def lists_are_answered_without_a_frozen_node(fleet):
    user = new_user()
    await fleet.b.client(user)
    yield
    assert_equal(len((await fleet.a.api("session.list", user=user))["sessions"]), 1)
    yield
    await until_response(lambda: fleet.changed.api("session.list", user=user), lambda reply: reply["sessions"])


@behaviour("keys and elections")
async def keys_and_locks_are_browsed_anywhere(fleet):
    orders = (await fleet.a.client()).key_group("orders")
    async with orders.election("browsed").campaign("holder") as lock:
        await orders.put("browsed", "value", lease=lock)
        assert_equal(column((await fleet.b.api("kv.groups"))["groups"], "group"), ["default", "orders", "tiny"])
        listed = await fleet.b.api("kv.list", group="orders", prefix="browsed")
        assert_equal(column(listed["keys"], "preview"), ["value"])
        assert_equal((await fleet.c.api("kv.show", group="orders", key="browsed"))["lease"], lock.id)
        leases = await fleet.b.api("kv.leases", group="orders", lease=lock.id)
        assert_equal(column(leases["leases"], "key_count"), [2])
        (election,) = (await fleet.a.api("kv.elections", group="orders", election="browsed"))["elections"]
        assert_equal(election["holder"]["value"], "holder")


@behaviour("keys and elections")
async def documents_are_edited_anywhere(fleet):
    first = await fleet.a.api("kv.save", name="edited", text="1")
    await fleet.b.api("kv.save", name="edited", text="2", revision=first["revision"])
    assert_equal((await fleet.c.api("kv.document", name="edited"))["text"], "2")
    assert_equal(column((await fleet.a.api("kv.documents", prefix="edited"))["documents"], "version"), [2])
