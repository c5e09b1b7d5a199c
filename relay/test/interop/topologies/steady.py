"""The behaviours of a fleet whose processes all keep running."""

import asyncio
import base64
import contextlib

from relay.client import ClientOptions, DirectSettings
from relay.client.files.sending import send
from relay.client.tunnels.forward import Forwards
from relay.client.tunnels.options import Exposure, Forward
from relay.errors import Conflict, NoProvider, NoReceiver, ProviderLost, RelayError
from relay.test.interop.topologies.behaviour import (
    SETTLE_S,
    assert_becomes,
    assert_equal,
    assert_mqtt_session_continues,
    assert_receives,
    behaviour,
    fails_with,
    is_revoked,
    leave_mqtt_group,
    leave_mqtt_session,
    recover,
    subscribe_through_balancer,
)
from relay.test.interop.topologies.endpoints import Balancer, http_request, new_user, token_for
from relay.test.support.polling import until
from relay.test.support.scenarios.workers import Values


@behaviour("messages and calls")
async def publications_arrive_in_order(fleet):
    values = await fleet.b.subscribe("plain.order")
    receipt = await fleet.a.publish("plain.order", *range(20))
    assert_equal(receipt.reached, 1)
    await assert_receives(values, list(range(20)))


@behaviour("messages and calls")
async def messages_without_counts_keep_their_order(fleet):
    user = new_user()
    values = Values()
    receiver = await fleet.b.client(user)
    receiver.on_push("note", values)
    await receiver.subscribe(f"plain.{user}", values)

    sender = await fleet.a.client()
    requests = []
    for count in (False, True, False) * 5:
        requests.append(sender.publish(f"plain.{user}", len(requests), count=count))
        requests.append(sender.push("note", len(requests), user=user, count=count))
    await asyncio.gather(*requests)
    await assert_receives(values, list(range(len(requests))))


@behaviour("messages and calls")
async def reply_without_counts_reports_the_other_process(fleet):
    user = new_user()
    await fleet.b.subscribe(f"plain.{user}", user)
    sender = await fleet.a.client()

    async def receipts_are_local():
        published = await sender.publish(f"plain.{user}", 1, count=False)
        pushed = await sender.push("note", user=user, count=False)
        counts = {(receipt.reached, receipt.unsure) for receipt in (published, pushed)}
        return counts == {(1, 0) if fleet.topology == "one" else (0, 1)}

    # After the large transfers of other behaviours, a message waits for its counts once.
    await until(receipts_are_local)
    assert await fails_with(NoReceiver, sender.push("note", user=new_user(), count=False))


@behaviour("messages and calls")
async def api_publishes_without_counts(fleet):
    values = await fleet.b.subscribe("plain.uncounted")
    receipt = await fleet.a.api("publish", channel="plain.uncounted", body=1, count=False)
    assert_equal(receipt["reached"] + receipt.get("unsure", 0), 1)
    await assert_receives(values, [1])


@behaviour("messages and calls")
async def patterns_match(fleet):
    values = await fleet.b.subscribe("wild.*.x.**")
    await fleet.a.publish("wild.1.y.z", 0)
    await fleet.c.api("publish", channel="wild.1.x.y.z", body=1)
    await assert_receives(values, [1])


@behaviour("messages and calls")
async def push_reaches_all_sessions(fleet):
    user = new_user()
    values = Values()
    for endpoint in (fleet.b, fleet.c):
        receiver = await endpoint.client(user)
        receiver.on_push("note", values)
    sender = await fleet.a.client()
    await sender.push("note", 1, user=user)
    await assert_receives(values, [1, 1])


@behaviour("messages and calls")
async def calls_are_balanced(fleet):
    for number, endpoint in enumerate((fleet.b, fleet.c)):
        provider = await endpoint.client()
        await provider.register("who", lambda call, number=number: number, policy="round_robin")
    caller = await fleet.a.client()
    replies = [await caller.call("who") for _ in range(6)]
    assert_equal(sorted(reply.value for reply in replies), [0, 0, 0, 1, 1, 1])


@behaviour("messages and calls")
async def restarted_service_replaces_its_disconnected_session(fleet):
    user = new_user()
    procedure = f"price.{user}"
    balancer = await Balancer(fleet.b).start()
    endings = []
    old = await balancer.client(user)
    await old.register(procedure, lambda call: "old", on_end=endings.append)
    rival = await fleet.a.client(user)
    assert await fails_with(Conflict, rival.register(procedure, lambda call: "rival"))
    await rival.close()  # A user may have only two sessions.

    balancer.is_down = True
    balancer.cut_connections()
    caller = await fleet.c.client()
    await until(lambda: fails_with(NoProvider, _call_despite_loss(caller, procedure)))
    stranger = await fleet.c.client()
    assert await fails_with(Conflict, stranger.register(procedure, lambda call: "stranger"))
    new = await fleet.a.client(user)
    await new.register(procedure, lambda call: "new")
    assert_equal((await caller.call(procedure)).value, "new")

    balancer.is_down = False
    await assert_becomes(lambda: old.welcome.resumed, True)
    assert (await caller.call(procedure)).value == "new"

    await new.close()
    await until(lambda: _is_answered_by(caller, procedure, "old"))
    assert not endings


async def _is_answered_by(caller, procedure, provider):
    with contextlib.suppress(NoProvider, ProviderLost):
        return (await caller.call(procedure)).value == provider
    return False


async def _call_despite_loss(caller, procedure):
    with contextlib.suppress(ProviderLost):  # The call was sent before the node saw the connection close.
        await caller.call(procedure)


@behaviour("messages and calls")
async def shared_subscription_delivers_once(fleet):
    first = await fleet.b.subscribe("plain.group", group="g")
    second = await fleet.c.subscribe("plain.group", group="g")
    await fleet.a.publish("plain.group", *range(30))
    await assert_becomes(lambda: sorted(first + second), list(range(30)))
    assert first and second


@behaviour("messages and calls")
async def shared_subscription_skips_a_disconnected_member(fleet):
    await leave_mqtt_group(fleet.b, "$share/g/plain/absent")
    values = await fleet.c.subscribe("plain.absent", group="g")
    await fleet.a.publish("plain.absent", *range(10))
    await assert_receives(values, list(range(10)))


@behaviour("messages and calls")
async def ended_session_hands_its_share_on(fleet):
    user = await leave_mqtt_group(fleet.b, "$share/g/plain/inherited")
    await fleet.a.publish("plain.inherited", *range(10))
    values = await fleet.c.subscribe("plain.inherited", group="g")
    await fleet.b.mqtt_client(user, clean=True)
    await assert_receives(values, list(range(10)))


@behaviour("messages and calls")
async def peers_exchange_signals(fleet):
    user = new_user()
    options = ClientOptions(direct=DirectSettings(attempts=False))
    callee = await fleet.b.client(user, options=options)
    callee.on_direct(lambda direct: direct.register("ready", lambda call: True))
    caller = await fleet.a.client(options=options)
    async with await caller.direct(user) as direct:
        assert (await direct.call("ready")).value


@behaviour("messages and calls")
async def invitation_reaches_the_provider_of_a_service(fleet):
    user = new_user()
    options = ClientOptions(direct=DirectSettings(attempts=False))
    provider = await fleet.b.client(user, options=options)
    application = await fleet.a.client(user, options=options)
    application.on_direct(lambda direct: None)
    caller = await fleet.a.client(options=options)
    async with Forwards(provider) as services, Forwards(caller) as forwards:
        name = services.offer(Exposure(kind="tcp", target=1, to=("**",)))
        await forwards.forward(Forward(listen=1, user=user, name=name), port=0)  # Refused, unless the provider answers.


@behaviour("admin api")
async def conversations_are_listed_with_both_sides(fleet):
    user = new_user()
    options = ClientOptions(direct=DirectSettings(attempts=False))
    callee = await fleet.b.client(user, options=options)
    callee.on_direct(lambda direct: None)
    caller = await fleet.a.client(options=options)

    async def have_all_reported():
        first = await fleet.c.api("direct.list", search=user, limit=1)
        second = await fleet.c.api("direct.list", search=user, limit=1, after=first["next"])
        rows = first["conversations"] + second["conversations"]
        assert_equal(len({row["call"] for row in rows}), 2)
        return all([side["path"] for side in row["sides"]] == ["node", "node"] for row in rows)

    async with await caller.direct(user), await caller.direct(user):
        await until(have_all_reported, "both sides' reports", interval_s=0.2)


@behaviour("presence and rooms")
async def presence_covers_all_members(fleet):
    kinds = []
    watcher, member, observer = [await endpoint.client() for endpoint in fleet.endpoints]
    await watcher.subscribe("plain.here", lambda event: kinds.append(event.kind), presence=True)
    await member.subscribe("plain.here")
    assert_equal((await observer.presence("plain.here")).count, 2)
    await member.close()
    await assert_receives(kinds, ["joined", "left"])


@behaviour("presence and rooms")
async def reloaded_page_stays_one_member(fleet):
    await _reload_through_all_endpoints(fleet, "lobby.with-device", device="phone")


@behaviour("presence and rooms")
async def reloaded_page_without_a_device_stays_one_member(fleet):
    await _reload_through_all_endpoints(fleet, "lobby.without-device")


async def _reload_through_all_endpoints(fleet, channel, **options):
    kinds = []
    for endpoint in fleet.endpoints:
        watcher = await endpoint.client()
        await watcher.subscribe(channel, lambda event: kinds.append(event.kind), presence=True)
    await assert_receives(kinds, ["joined"] * 3)

    async def has_ended():
        return not (await watcher.online(user)).sessions

    user = new_user()
    listed_ids = []
    for endpoint in (*fleet.endpoints, fleet.a):
        balancer = await Balancer(endpoint).start()
        page = await balancer.client(user, options=ClientOptions(resume=False), **options)
        subscription = await page.subscribe(channel, presence=True)
        listed_ids += [member.key for member in subscription.members if member.user == user]
        balancer.cut_connections()  # A page that is reloaded sends no goodbye.
        await page.close()
        await until(has_ended, "the end of the page's session")

    assert_equal(listed_ids, listed_ids[:1] * 4)
    await assert_receives(kinds, ["joined"] * 6)


@behaviour("presence and rooms")
async def players_share_a_room(fleet):
    players = [await endpoint.client() for endpoint in fleet.endpoints]
    seats = [await player.rooms.join_or_create("table.*") for player in players]
    await assert_becomes(lambda: [len(seat.state) for seat in seats], [3, 3, 3])


@behaviour("presence and rooms")
async def back_end_creates_and_lists_rooms(fleet):
    names = ["tournament.a", "tournament.b", "tournament.c"]
    for endpoint, name in zip(fleet.endpoints, names, strict=True):
        await endpoint.api("room.create", room=name, wait_s=600)
        player = await fleet.b.client()
        await player.rooms.join(name)
        await fleet.c.api("room.create", room=name, expected_status=409)
        assert_equal((await fleet.a.api("room.reload", room=name))["problems"], [])

    for endpoint in fleet.endpoints:
        rows = (await endpoint.api("room.list", pattern="tournament.*"))["rooms"]
        assert_equal([(row["room"], row["players"]) for row in rows], [(name, 1) for name in names])

    for name in names:
        reply = await fleet.a.api("room.call", room=name, method="prize_money", arguments={"stake": 5})
        assert_equal(reply["result"], 5)
        await fleet.b.api("room.close", room=name)
        await fleet.c.api("room.close", room=name, expected_status=404)


@behaviour("resuming sessions")
async def session_resumes_elsewhere(fleet):
    balancer, client, values = await subscribe_through_balancer(fleet.a, fleet.b, "plain.resume")
    balancer.cut_connections()
    await fleet.c.publish("plain.resume", *range(10))
    await assert_receives(values, list(range(10)))
    assert client.welcome.resumed


@behaviour("resuming sessions")
async def mqtt_session_continues_elsewhere(fleet):
    user = await leave_mqtt_session(fleet.a, fleet.c)
    await assert_mqtt_session_continues(fleet.b, user)


@behaviour("resuming sessions")
async def recovery_works_on_the_same_process(fleet):
    client = await fleet.b.client()
    empty = await client.history("durable.same")
    first = await fleet.b.publish("durable.same", 0)
    await fleet.a.publish("durable.same", 1, 2)

    recovered, values = await recover(fleet.b, "durable.same", first)
    assert recovered
    await assert_receives(values, [1, 2])
    await assert_receives(await fleet.b.subscribe("durable.same", since=(0, empty.epoch)), [0, 1, 2])


@behaviour("session limits")
async def sessions_per_user_are_limited(fleet):
    user = new_user()
    replaced = await fleet.a.client(user, device="phone")
    second = await fleet.b.client(user)
    for endpoint in fleet.endpoints:
        assert await fails_with(RelayError, endpoint.client(user), "limits.sessions_per_user_max")

    await fleet.c.client(user, device="phone")
    await assert_becomes(lambda: replaced.state, "closed")
    await second.close()
    await asyncio.sleep(SETTLE_S)
    await fleet.a.client(user)


@behaviour("session limits")
async def simultaneous_logins_respect_the_limit(fleet):
    for _ in range(3):
        user = new_user()
        connections = [await endpoint.open_connection() for endpoint in fleet.endpoints * 2]
        for _, writer in connections:
            fleet.cleanup.callback(writer.close)
            writer.write(f"HELLO {token_for(user)}\n".encode())
        replies = [await reader.readline() for reader, _ in connections]
        assert_equal(replies.count(b"OK\n"), 2)


@behaviour("histories")
async def histories_are_identical(fleet):
    for channel in ("memory.one", "durable.one"):
        first = await fleet.a.publish(channel, 0)
        for endpoint in (fleet.b, fleet.a):
            await endpoint.publish(channel, 1, idempotency_key="once")
        await fleet.b.publish(channel, 2)
        assert_equal([await endpoint.history(channel) for endpoint in fleet.endpoints], [[0, 1, 2]] * 3)

        recovered, values = await recover(fleet.c, channel, first)
        assert recovered
        await assert_receives(values, [1, 2])


@behaviour("histories")
async def purge_applies_everywhere(fleet):
    await fleet.b.publish("durable.purged", "private")
    await fleet.a.api("channel.purge", channel="durable.purged")
    assert_equal(await fleet.c.history("durable.purged"), [])


@behaviour("queues and inboxes")
async def failed_handler_with_explicit_acks_gets_its_credit_back(fleet):
    queue = f"jobs.{new_user()}"
    values = set()

    def fail(job):
        values.add(job.value)
        raise OSError("the database is down")

    producer = await fleet.a.client()
    for value in (1, 2):
        await producer.enqueue(queue, value)
    async with await fleet.b.client() as consumer:
        await consumer.consume(queue, fail, credits=1, ack="explicit", lease_s=0.5)
        await assert_becomes(lambda: values, {1, 2})


@behaviour("queues and inboxes")
async def job_is_either_cancelled_or_delivered(fleet):
    queue = "jobs.raced"
    job_count = 60
    producer = await fleet.c.client()
    offsets = [(await producer.enqueue(queue, index)).offset for index in range(job_count)]
    outcomes = {}
    repeated = set()

    async def cancel(index):
        endpoint = fleet.endpoints[index % len(fleet.endpoints)]
        request = {"queue": queue, "offset": offsets[index]}
        status, answer = await endpoint.try_api("queue.cancel", **request)
        assert status in (200, 503), (status, answer)
        if status == 503:  # A cluster may change the queue's leader at any time.
            repeated.add(index)
            answer = await endpoint.api("queue.cancel", retry=True, **request)
        outcomes[index] = answer["outcome"]

    # The worker starts on the next job just as that is being cancelled, after a delay that varies.
    await cancel(0)
    delivered = []
    jobs = aiter((await fleet.b.client()).consume(queue, credits=1))
    job = await anext(jobs)
    while job.value < job_count - 2:
        delivered.append(job.value)
        cancelling = asyncio.create_task(cancel(job.value + 1))
        await asyncio.sleep(len(delivered) % 8 * 0.001)
        await job.ack()
        await cancelling
        job = await anext(jobs)
    delivered.append(job.value)

    await cancel(job.value)
    assert_equal(outcomes[job.value], "running")
    cancelled = [index for index, outcome in outcomes.items() if outcome == "cancelled"]
    # An attempt whose outcome was unknown may have removed the job.
    cancelled += [index for index in repeated if outcomes[index] == "gone" and index not in delivered]
    assert_equal(sorted(cancelled + delivered), list(range(job.value + 1)))


@behaviour("queues and inboxes")
async def job_is_stored_once(fleet):
    for endpoint in (fleet.a, fleet.c):
        await endpoint.api("enqueue", queue="jobs.once", body=1, idempotency_key="once")
    assert_equal(len((await fleet.b.api("queue.peek", queue="jobs.once"))["messages"]), 1)
    await assert_receives(await fleet.b.consume("jobs.once"), [1])


@behaviour("queues and inboxes")
async def delayed_job_is_retried_elsewhere(fleet):
    client = await fleet.a.client()
    await client.enqueue("jobs.retry", 1, delay_s=0.5)
    job = await anext(aiter(client.consume("jobs.retry")))
    await job.nack(1)
    await client.close()
    await assert_receives(await fleet.b.consume("jobs.retry"), [1])


@behaviour("queues and inboxes")
async def inbox_reaches_its_user(fleet):
    user = new_user()
    sender = await fleet.a.client()
    await sender.push("note", 1, user=user, level=1)
    await assert_receives(await fleet.b.consume("$inbox", user), [1])


@behaviour("admin api")
async def lists_and_kicks_cover_all_sessions(fleet):
    user = new_user()
    clients = [await endpoint.client(user) for endpoint in (fleet.b, fleet.c)]
    assert_equal(len((await fleet.a.api("session.list", user=user))["sessions"]), 2)
    assert_equal((await fleet.a.api("session.end", user=user))["sessions"], 2)
    await assert_becomes(lambda: [client.state for client in clients], ["closed", "closed"])


@behaviour("admin api")
async def revocation_reaches_running_nodes(fleet):
    client = await fleet.b.client(claims={"jti": "stolen"})
    await fleet.a.api("token.revoke", token="stolen")
    await assert_becomes(lambda: client.state, "closed")
    assert await is_revoked(fleet.c, "stolen")


@behaviour("admin api")
async def subscribe_and_unsubscribe_apply_before_they_return(fleet):
    user = new_user()
    values = Values()
    await fleet.b.client(user, on_unclaimed=values)
    publisher = await fleet.b.client()
    for number in range(3):
        assert (await fleet.a.api("channel.subscribe", channel="plain.staff", user=user))["changed"]
        await publisher.publish("plain.staff", number)
        assert (await fleet.c.api("channel.unsubscribe", channel="plain.staff", user=user))["changed"]
        await publisher.publish("plain.staff", "private")
    await assert_receives(values, [0, 1, 2])


@behaviour("admin api")
async def status_names_nodes_and_repeats_their_warnings(fleet):
    reports = [view["health"] for view in (await fleet.a.api("cluster.status"))["views"]]
    assert_equal({report["name"] for report in reports}, {node.config["node_name"] for node in fleet.nodes})
    warnings = [warning for warning in reports[0]["per_node"] if "are per node" in warning]
    assert_equal(len(warnings), fleet.a.node.log.count("are per node"))


@behaviour("tickets and console logins")
async def login_is_valid_everywhere(fleet):
    key = (await fleet.a.api("login"))["key"]
    for endpoint in fleet.endpoints:
        await endpoint.api("node.show", bearer=key)
    await fleet.b.api("node.show", bearer=f"relay_{'x' * 10}{key[16:]}", expected_status=401)
    status, _, _ = await http_request(fleet.b.port, f"/events?channel=memory.x&format=poll&ticket={key}")
    assert_equal(status, 401)


@behaviour("tickets and console logins")
async def ticket_is_valid_once_anywhere(fleet):
    await fleet.a.publish("memory.ticket", 1)
    ticket = (await fleet.a.api("ticket", bearer=token_for(new_user())))["ticket"]
    path = f"/events?channel=memory.ticket&format=poll&last=1&ticket={ticket}"
    responses = [await http_request(endpoint.port, path) for endpoint in (fleet.b, fleet.c, fleet.a)]
    assert_equal([status for status, _, _ in responses], [200, 401, 401])


@behaviour("tickets and console logins")
async def ticket_gains_no_permissions_elsewhere(fleet):
    ticket = (await fleet.a.api("ticket", bearer=token_for(new_user())))["ticket"]
    await fleet.b.api("node.show", bearer=ticket, expected_status=403)


@behaviour("keys and elections")
async def keys_are_shared(fleet):
    writer = await fleet.a.client()
    reader = await fleet.b.client()
    await writer.call("$raft.put", {"key": "colour", "value": "blue"})
    assert_equal((await reader.call("$raft.get", {"key": "colour"})).value["value"], "blue")
    assert await fails_with(Conflict, reader.call("$raft.put", {"key": "colour", "value": "red", "absent": True}))


@behaviour("keys and elections")
async def election_has_one_winner(fleet):
    for name, endpoint in (("a", fleet.a), ("b", fleet.b)):
        client = await endpoint.client()
        lease = (await client.call("$raft.lease_grant", {"ttl_s": 60})).value["lease"]
        reply = await client.call("$raft.campaign", {"election": "e", "candidate": name, "lease": lease})
        assert_equal(reply.value["candidate"], "a")


@behaviour("webhooks")
async def webhook_reports_a_user_once(fleet):
    user = new_user()
    clients = [await endpoint.client(user) for endpoint in (fleet.b, fleet.c)]
    await asyncio.sleep(SETTLE_S)  # The reporting node learns of each session shortly after its welcome.
    for client in clients:
        await client.close()
    expected = ["session_ended"] * 2 + ["session_started"] * 2 + ["user_offline", "user_online"]
    await assert_becomes(lambda: fleet.webhook.events_of(user), expected)


@behaviour("stored files")
async def stored_file_is_read_and_removed_elsewhere(fleet):
    user = new_user()
    path = fleet.directory / "letter.txt"
    path.write_bytes(b"hello")
    await send(await fleet.a.client(), path, user, store="always", direct=False)

    recipient = await fleet.b.client(user)
    (file,) = (await recipient.call("$files.waiting")).value
    assert_equal((await recipient.call("$files.read", {"id": file["id"], "offset": 0, "size": 5})).value, b"hello")
    await recipient.call("$files.remove", file["id"])
    other_session = await fleet.a.client(user)
    assert_equal((await other_session.call("$files.waiting")).value, [])


@behaviour("stored files")
async def http_upload_alternates_between_nodes(fleet):
    headers = {"Authorization": f"Bearer {token_for(new_user())}", "Tus-Resumable": "1.0.0"}
    description = {"Upload-Length": "4", "Upload-Metadata": f"filename {base64.b64encode(b'digits').decode()}"}
    _, created, _ = await http_request(fleet.c.port, "/files", b"", headers | description)
    path = f"/{created['Location']}"

    for offset, endpoint in enumerate((fleet.a, fleet.b, fleet.a, fleet.b)):
        position = {"Upload-Offset": str(offset), "Content-Type": "application/offset+octet-stream"}
        status, _, body = await http_request(endpoint.port, path, b"%d" % offset, headers | position, "PATCH")
        assert_equal((status, body), (204, b""))
    for endpoint in fleet.endpoints:
        _, _, body = await http_request(endpoint.port, path, headers=headers)
        assert_equal(body, b"0123")
