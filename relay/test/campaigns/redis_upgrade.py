"""Upgrades two nodes that share a Redis, one at a time and under load, and then moves their data into that Redis.

    python -m relay.test.campaigns.redis_upgrade --revision COMMIT
    python -m relay.test.campaigns.redis_upgrade --python /opt/old/.venv/bin/python
    python -m relay.test.campaigns.redis_upgrade --revision COMMIT --store redis

The producers retry with idempotency keys. Half of their channels have their history in Redis from the start, and a
subscriber must receive all of their publications once and in order. The others have a copy on each node. Half of the
queues have no consumer until after the move.

After the move, the nodes start with empty disks. They must have every acknowledged publication and job, and the
revocation, last value, inbox message and MQTT session that each old node stored.

With ``--store redis``, all data is in Redis from the start, so nothing has to be moved. While the versions are mixed,
each node must also serve the state that is stored through the other.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import secrets
import shutil
import sys
import time
import urllib.request
from collections import Counter, defaultdict

import jwt

from relay.client.aio import connect
from relay.errors import Unauthenticated
from relay.test.campaigns.faults.clients import stored_payloads
from relay.test.campaigns.faults.producers import PAUSE_S, Load
from relay.test.campaigns.upgrade import add_version_options, old_installation
from relay.test.support.deployment import run_relay
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.polling import TIMEOUT_S, holds_within, until
from relay.test.support.servers.node_process import NodeProcess, report
from relay.test.support.servers.redis_process import RedisProcess, linked
from relay.test.support.settings import ALL_PERMISSIONS

SECRET = secrets.token_hex(32)
USERS = ("ann", "bob")
"""The users whose state is stored through the first and the second node."""
CHANNELS = [f"kept.{number}" for number in range(60)]
QUEUES = [f"jobs.{number}" for number in range(8)]
SHARED_CHANNELS = CHANNELS[::2]
CONSUMED_QUEUES = QUEUES[::2]
MUST_BE_ZERO = ("publications lost", "channels out of order", "subscriptions that differ", "jobs lost")


def create_token(user, **claims):
    return jwt.encode({"sub": user, "exp": int(time.time()) + 3600, **claims}, jwt.Key.load(SECRET, "HS256"))


def connect_device(node, user):
    return MqttSocket(node.stream, "sensor", user=user, password=create_token(user).encode(), clean=False)


async def store_user_state(node, user):
    with connect_device(node, user) as device:
        device.request(mqtt.subscribe(1, f"door/{user}", options=1))
        device.disconnect()
    async with await connect(node.tcp, token=create_token("author")) as client:
        await client.publish(f"door.{user}", "open", flags=["retained"])
        await client.push("note", "mail", user=user, level=1)

    body = json.dumps({"token": f"stolen-{user}"}).encode()
    response = await asyncio.to_thread(urllib.request.urlopen, f"{node.page}api/v1/token.revoke", body, TIMEOUT_S)
    response.close()


async def check_user_state(node, user):
    with contextlib.suppress(Unauthenticated):
        await connect(node.tcp, token=create_token(user, jti=f"stolen-{user}"))
        raise AssertionError(f"the revoked token of {user} was accepted")

    values = set()
    async with await connect(node.tcp, token=create_token(user)) as client:
        await client.subscribe(f"door.{user}", lambda event: values.add(event.value), retained=True)
        await client.consume("$inbox", lambda message: values.add(message.value))
        await until(lambda: values == {"open", "mail"}, f"the last value and the inbox of {user}")

    with connect_device(node, user) as device:
        assert device.session_present, f"the MQTT session of {user} was lost"
        assert device.receive().payload == b"open"


def has_redis_store(node):
    return node.config["store"]["kind"] == "redis"


async def check_state_across_versions(new_node, old_node):
    for writer, reader, user in ((new_node, old_node, "carol"), (old_node, new_node, "dave")):
        await store_user_state(writer, user)
        await check_user_state(reader, user)


async def upgrade_in_turn(nodes, load, hold_s):
    async def hold():
        await until(lambda: all(map(linked, nodes)), "the link between the nodes", interval_s=PAUSE_S)
        await until(lambda: all(client.state == "ready" for client in load.clients), "the clients to reconnect")
        await load.wait_for_progress()
        await asyncio.sleep(hold_s)

    await hold()
    for node in nodes:
        await asyncio.to_thread(node.stop)
        node.python = sys.executable
        await asyncio.to_thread(node.start)
        await hold()
        if node is nodes[0] and has_redis_store(node):
            await check_state_across_versions(*nodes)
    load.faults_are_over = True


async def upgrade_under_load(nodes, hold_s):
    """Return the load, and the number of channels whose subscriber did not receive exactly what was acknowledged."""
    token = create_token("load")
    async with contextlib.AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(await connect(node.tcp, token=token)) for node in nodes]
        load = Load(clients, CHANNELS, QUEUES)
        for client in load.clients:
            for queue in CONSUMED_QUEUES:
                await client.consume(queue, load.job_received)

        received = defaultdict(list)
        subscriber = await stack.enter_async_context(await connect(*(node.tcp for node in nodes), token=token))
        for name in SHARED_CHANNELS:
            await subscriber.subscribe(name, lambda event: received[event.name].append(event.value))

        def count_differences():
            return sum(received[name] != list(range(load.acknowledged[name])) for name in SHARED_CHANNELS)

        producers = [load.produce(name, total=0) for name in (*CHANNELS, *load.job_streams)]
        await asyncio.gather(upgrade_in_turn(nodes, load, hold_s), *producers)
        await holds_within(TIMEOUT_S, lambda: not count_differences(), interval_s=PAUSE_S)
        return load, count_differences()


def move_to_redis(nodes):
    for node in nodes:
        node.config["store"] = {"kind": "redis"}
        node.write_config()

    directories = [node.config["data"] for node in nodes]
    result = run_relay("store", "move-to-redis", "--config", nodes[0].file, *directories)
    assert result.returncode == 0, result.stderr
    print(result.stdout, file=sys.stderr)


def restart_with_empty_disks(nodes):
    for node in nodes:
        node.stop()
    if not has_redis_store(nodes[0]):
        move_to_redis(nodes)
    for node in nodes:
        shutil.rmtree(node.config["data"])
        node.start()


async def count_losses(node, load):
    counts = Counter()
    async with await connect(node.tcp, token=create_token("load")) as client:
        for name in CHANNELS:
            stored = await stored_payloads(client, name)
            distinct = list(dict.fromkeys(stored))
            counts["publications"] += load.acknowledged[name]
            counts["publications lost"] += len(set(range(load.acknowledged[name])) - set(stored))
            counts["channels out of order"] += distinct != sorted(distinct)
            # Before the move, a node does not know the idempotency keys that the other one has seen.
            counts["publications stored twice"] += len(stored) - len(distinct)

        counts["jobs"] = sum(load.acknowledged[name] for name in load.job_streams)
        counts["jobs waiting at the restart"] = load.count_missing_jobs()
        for queue in QUEUES:
            await client.consume(queue, load.job_received)
        await load.wait_for_jobs()
        counts["jobs lost"] = load.count_missing_jobs()
    return counts


async def exercise(nodes, hold_s):
    must_be_zero = (*MUST_BE_ZERO, "publications stored twice") if has_redis_store(nodes[0]) else MUST_BE_ZERO
    await until(lambda: all(map(linked, nodes)), "the link between the nodes", interval_s=PAUSE_S)
    for node, user in zip(nodes, USERS, strict=True):
        await store_user_state(node, user)

    load, differences = await upgrade_under_load(nodes, hold_s)
    await asyncio.to_thread(restart_with_empty_disks, nodes)

    for node, user in zip(reversed(nodes), USERS, strict=True):
        await check_user_state(node, user)
    counts = await count_losses(nodes[0], load)
    counts["subscriptions that differ"] = differences
    return {**counts, "retries": load.retries, "ok": not any(counts[name] for name in must_be_zero)}


def campaign(old_python, hold_s, store_kind):
    """Run the campaign with its own Redis and nodes, and return the figures."""
    unlimited = {"messages_max": 0, "bytes_max": 0}
    rules = [{"pattern": name, "history": {"kind": "redis", **unlimited}} for name in SHARED_CHANNELS]
    rules += [{"pattern": pattern, "history": {"kind": "durable", **unlimited}} for pattern in ("kept.*", "door.*")]
    with contextlib.ExitStack() as stack:
        redis = stack.enter_context(contextlib.closing(RedisProcess())).start()
        config = {
            "redis": {"address": redis.address},
            "store": {"kind": store_kind},
            "auth": {"jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}]},
            "api": {"this_machine": "admin"},
            "channels": rules,
        }
        nodes = [stack.enter_context(contextlib.closing(NodeProcess(config))) for _ in USERS]
        for node in nodes:
            node.python = old_python
            node.start()

        figures = asyncio.run(exercise(nodes, hold_s))
        for node in nodes:
            assert "Traceback" not in node.log, node.log[node.log.find("Traceback") :][:4000]
        return figures


def main(arguments):
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add_version_options(parser)
    parser.add_argument("--hold", type=float, default=10, help="seconds of load with each mix of versions")
    parser.add_argument("--store", choices=("sqlite", "redis"), default="sqlite", help="store.kind of the old nodes")
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args(arguments)
    with old_installation(parser, options, extras="[redis]") as python:
        return report(campaign(python, options.hold, options.store), options.json)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
