"""The behaviours of a fleet in which a process joins, leaves, crashes or freezes.

The change happens at ``yield``, and ``fleet.changed`` is the process concerned. A frozen process wakes at the second
``yield``.
"""

import asyncio

from relay.client.files.sending import send
from relay.core.internode.missed_messages import GATHER_S
from relay.errors import ProviderLost
from relay.node.data_layout import has_separate_stores
from relay.test.interop.topologies.behaviour import (
    SETTLE_S,
    assert_becomes,
    assert_equal,
    assert_mqtt_session_continues,
    assert_receives,
    behaviour,
    fails_with,
    is_revoked,
    leave_mqtt_session,
    recover,
    subscribe_through_balancer,
)
from relay.test.interop.topologies.endpoints import new_user
from relay.test.interop.topologies.fleet import config_of
from relay.test.support.polling import until, until_response
from relay.test.support.scenarios.workers import Values


@behaviour("messages and calls", "join")
async def new_node_routes_as_soon_as_it_is_ready(fleet):
    subscribers = [await endpoint.subscribe("plain.first") for endpoint in fleet.endpoints]
    yield
    await fleet.changed.publish("plain.first", 1)
    await assert_receives(subscribers, [[1]] * 3)


@behaviour("revocations", "join")
async def new_node_knows_revocations(fleet):
    await fleet.a.api("token.revoke", token="stolen-early")
    yield
    assert await is_revoked(fleet.changed, "stolen-early")


@behaviour("server-side subscriptions", "join")
async def new_node_knows_subscriptions(fleet):
    user = new_user()
    await fleet.a.api("channel.subscribe", channel="plain.team", user=user)
    yield
    values = Values()
    await fleet.changed.client(user, on_unclaimed=values)
    await fleet.changed.publish("plain.team", 1)
    await assert_receives(values, [1])


@behaviour("last values", "join")
async def new_node_has_last_values(fleet):
    await fleet.a.publish("plain.early", 1, flags=["retained"])
    yield
    await _wait_for_last_value(fleet.changed, "plain.early", 1)


@behaviour("histories", "join")
async def new_node_has_histories(fleet):
    await fleet.a.publish("durable.early", 1)
    yield
    await until_response(lambda: fleet.changed.history("durable.early"), lambda values: values == [1])


@behaviour("schedules", "join")
async def schedule_fires_once(fleet):
    consumers = [await endpoint.consume("jobs.due") for endpoint in fleet.endpoints]
    yield
    consumers.append(await fleet.changed.consume("jobs.due"))
    await assert_becomes(lambda: sum(map(len, consumers)), 1)


@behaviour("resuming sessions", "leave")
async def sessions_survive_scale_in(fleet):
    _, client, values = await subscribe_through_balancer(fleet.changed, fleet.b, "plain.moved")
    user = await leave_mqtt_session(fleet.changed, fleet.c)
    yield
    await fleet.c.publish("plain.moved", 1)
    await assert_receives(values, [1])
    assert client.welcome.resumed
    await assert_mqtt_session_continues(fleet.b, user)


@behaviour("queues and inboxes", "leave")
async def jobs_survive_scale_in(fleet):
    await fleet.changed.api("enqueue", queue="jobs.left", body=1)
    yield
    await assert_receives(await fleet.a.consume("jobs.left"), [1])


@behaviour("queues and inboxes", "leave")
async def urgent_job_overtakes_a_long_backlog(fleet):
    client = await fleet.changed.client()
    for _ in range(6):
        await asyncio.gather(*(client.enqueue("jobs.ranked", "routine") for _ in range(100)))
    await client.enqueue("jobs.ranked", "urgent", priority=0)
    await client.close()
    yield
    values = await fleet.a.consume("jobs.ranked")
    await assert_becomes(lambda: len(values), 601)
    # On a slow machine, delivery may start before the scan has reached the end.
    assert values.index("urgent") < 256


@behaviour("webhooks", "leave")
async def pending_webhooks_survive_scale_in(fleet):
    user = new_user()
    fleet.webhook.rejected_users.add(user)
    client = await fleet.changed.client(user)
    await client.close()
    await asyncio.sleep(SETTLE_S)
    yield
    fleet.webhook.rejected_users.remove(user)
    expected = ["session_ended", "session_started", "user_offline", "user_online"]
    await assert_becomes(lambda: fleet.webhook.events_of(user), expected)


@behaviour("presence and rooms", "crash")
async def members_of_a_crashed_process_leave(fleet):
    kinds = []
    watcher = await fleet.a.client()
    await watcher.subscribe("plain.doomed", lambda event: kinds.append(event.kind), presence=True)
    await fleet.changed.subscribe("plain.doomed")
    yield
    await assert_receives(kinds, ["joined", "left"])


@behaviour("stored sessions and wills", "crash")
async def wills_and_sessions_survive_a_crash(fleet):
    values = await fleet.b.subscribe("plain.will")
    await fleet.changed.mqtt_client(new_user(), will=("plain/will", b"gone", 0, False))
    departed = await fleet.changed.mqtt_client(new_user(), will=("plain/will", b"discarded", 0, False))
    await asyncio.to_thread(departed.disconnect)
    user = await leave_mqtt_session(fleet.changed, fleet.c)
    yield
    await assert_receives(values, ["gone"])
    await assert_mqtt_session_continues(fleet.b, user)


@behaviour("revocations", "freeze")
async def frozen_node_learns_of_revocations(fleet):
    yield
    await fleet.a.api("token.revoke", token="stolen-meanwhile")
    yield
    await until(lambda: is_revoked(fleet.changed, "stolen-meanwhile"), "the revocation", interval_s=SETTLE_S)


@behaviour("last values", "freeze")
async def frozen_node_updates_last_values(fleet):
    await fleet.a.publish("plain.door", "closed", flags=["retained"])
    yield
    await fleet.a.publish("plain.door", "open", flags=["retained"])
    yield
    await _wait_for_last_value(fleet.changed, "plain.door", "open")


@behaviour("resuming sessions", "freeze")
async def recovery_hides_no_gap(fleet):
    position = await fleet.changed.publish("durable.gap", 0)
    yield
    await fleet.a.publish("durable.gap", 1)
    yield
    await fleet.a.publish("durable.gap", 2)
    recovered, values = await recover(fleet.changed, "durable.gap", position)
    await assert_receives(values, [1, 2] if recovered else [])


@behaviour("resuming sessions", "freeze")
async def recovery_is_refused_while_a_publisher_is_unreachable(fleet):
    yield
    position = await fleet.a.publish("durable.divided", 0)
    recovered, _ = await recover(fleet.a, "durable.divided", position)
    assert_equal(recovered, not has_separate_stores(config_of(fleet.topology)))
    yield


@behaviour("keys and elections", "join")
async def new_node_has_keys(fleet):
    writer = await fleet.a.client()
    await writer.call("$raft.put", {"key": "early", "value": "1"})
    yield
    reader = await fleet.changed.client()
    assert_equal((await reader.call("$raft.get", {"key": "early"})).value["value"], "1")


@behaviour("stored files", "leave")
async def stored_file_outlives_its_node(fleet):
    user = new_user()
    path = fleet.directory / "left.txt"
    path.write_bytes(b"hello")
    await send(await fleet.changed.client(), path, user, store="always", direct=False)
    yield
    recipient = await fleet.a.client(user)
    assert_equal([file["name"] for file in (await recipient.call("$files.waiting")).value], [path.name])


@behaviour("messages and calls", "crash")
async def call_to_a_crashed_process_fails(fleet):
    is_called = asyncio.Event()

    async def hang(call):
        is_called.set()
        await asyncio.Future()

    provider = await fleet.changed.client()
    await provider.register("hang", hang)
    caller = await fleet.a.client()
    call = asyncio.create_task(caller.call("hang", timeout_s=600))
    await is_called.wait()
    yield
    assert await fails_with(ProviderLost, call)


@behaviour("queues and inboxes", "crash")
async def job_of_a_crashed_process_is_redelivered(fleet):
    client = await fleet.changed.client()
    await client.enqueue("jobs.crashed", 1)
    jobs = aiter(client.consume("jobs.crashed"))
    await anext(jobs)
    yield
    await assert_receives(await fleet.a.consume("jobs.crashed"), [1])


@behaviour("tickets and console logins", "crash")
async def login_outlives_its_node(fleet):
    key = (await fleet.changed.api("login"))["key"]
    await fleet.a.api("node.show", bearer=key)
    yield
    await fleet.a.api("node.show", bearer=key)


@behaviour("session limits", "crash")
async def sessions_of_a_crashed_process_do_not_count(fleet):
    user = new_user()
    await fleet.changed.client(user)
    await fleet.changed.client(user)
    yield
    await fleet.a.client(user)


@behaviour("webhooks", "crash")
async def user_of_a_crashed_process_goes_offline_once(fleet):
    user = new_user()
    await fleet.changed.client(user)
    await until(lambda: "user_online" in fleet.webhook.events_of(user))
    yield
    await assert_becomes(lambda: fleet.webhook.events_of(user).count("user_offline"), 1)


@behaviour("webhooks", "freeze")
async def users_of_a_frozen_node_are_online_afterwards(fleet):
    def count_open_events(user):
        events = fleet.webhook.events_of(user)
        return events.count("user_online") - events.count("user_offline")

    users = [(await fleet.changed.client()).welcome.user for _ in range(10)]
    await until(lambda: all(map(count_open_events, users)))
    yield
    yield
    await assert_becomes(lambda: [count_open_events(user) for user in users], [1] * len(users))


async def _collect_gaps(endpoints):
    """Subscribe a client at each endpoint, and return the list that collects their gap notices."""
    gaps = []
    for endpoint in endpoints:
        client = await endpoint.client(on_gap=gaps.append)
        await client.subscribe("plain.gaps")
        await client.publish("plain.gaps", 0)
    return gaps


@behaviour("messages and calls", "join")
async def new_node_causes_no_gap(fleet):
    gaps = await _collect_gaps(fleet.endpoints)
    yield
    await fleet.changed.publish("plain.gaps", 1)
    await asyncio.sleep(GATHER_S + SETTLE_S)
    assert_equal(gaps, [])


@behaviour("messages and calls", "leave")
async def stopped_node_causes_no_gap(fleet):
    gaps = await _collect_gaps(fleet.endpoints)
    await fleet.changed.publish("plain.gaps", 1, count=False)
    yield
    await asyncio.sleep(GATHER_S + SETTLE_S)
    assert_equal(gaps, [])


@behaviour("messages and calls", "freeze")
async def subscriber_of_a_frozen_node_is_told_of_the_gap(fleet):
    gaps = await _collect_gaps([fleet.changed])
    yield
    await fleet.a.publish("plain.gaps", 1)
    yield
    await until(lambda: gaps, "a gap notice")


async def _wait_for_last_value(endpoint, channel, expected):
    async def has_value():
        values = await endpoint.subscribe(channel, retained=True)
        await asyncio.sleep(SETTLE_S)
        return values == [expected]

    await until(has_value, f"the last value {expected!r}")
