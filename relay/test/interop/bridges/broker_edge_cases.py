"""Checks of bad messages, full queues, crashed nodes and changed settings, for ``test_brokers``.

Each function takes a running broker and a client for it, starts nodes of its own, and blocks.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
import time
from concurrent.futures import ThreadPoolExecutor

from relay.client.aio import connect
from relay.test.campaigns.broker_faults import routes_up
from relay.test.interop.peers.broker_clients import Sent
from relay.test.support.servers.node_process import running
from relay.test.support.servers.redis_process import RedisProcess, sharing

SOON = {"retry_s_min": 0.02, "retry_s_max": 0.1}
NARROW_QUEUE = {"queues": [{"pattern": "narrow", "messages_max": 5}]}


def bridge(broker, sources=(), sinks=(), **more):
    """Return a bridge to ``broker`` whose routes retry quickly."""
    routes = {"sources": [source | SOON for source in sources], "sinks": [sink | SOON for sink in sinks]}
    return broker.section | {"timeout_s": 30} | routes | more


@contextlib.contextmanager
def connected(*bridges, **config):
    """Run a node with ``bridges`` during a ``with`` block, which begins when all routes are up."""
    with running({"bridges": bridges, **config}) as node:
        wait_for_routes(node)
        yield node
        assert "Traceback" not in node.log, node.log


def wait_for_routes(node):
    count = sum(len(section["sources"]) + len(section["sinks"]) for section in node.config["bridges"])
    node.wait_for_metrics(lambda: len(routes_up(node)) == count)


def metric(node, name, route):
    """Return the sum of the metric ``relay_bridge_NAME`` for ``route``."""
    samples = node.metrics().items()
    return sum(
        value for key, value in samples if key.startswith(f"relay_bridge_{name}{{") and f'route="{route}"' in key
    )


def numbered(count, key=""):
    return [Sent(b"%d" % number, key) for number in range(count)]


def as_client(node, work):
    """Run the coroutine function ``work`` with a client of ``node``."""

    async def run():
        async with await connect(node.tcp) as client:
            return await asyncio.wait_for(work(client), 60)

    with ThreadPoolExecutor(1) as own_loop:
        return own_loop.submit(asyncio.run, run()).result()


def send(node, method, messages):
    """Publish or enqueue ``(name, value, options)`` triples all at once, so that a sink gets them as one batch."""

    async def work(client):
        await asyncio.gather(*(getattr(client, method)(name, value, **options) for name, value, options in messages))

    as_client(node, work)


def consume(node, queue, count):
    """Return the first ``count`` values of a queue."""

    async def work(client):
        values = asyncio.Queue()
        await client.consume(queue, lambda delivery: values.put_nowait(delivery.value), credits=count)
        return [await values.get() for _ in range(count)]

    return as_client(node, work)


def values(outside, topic):
    return [message.value for message in outside.taken(topic)]


# --- Kafka and NATS


def recreated_topic(case, broker, outside):
    """A message is no repetition of the one that had its number in a former topic of the same name."""
    outside.make("again", read=False)
    with connected(bridge(broker, [{"name": "again", "topic": "again", "queue": "again"}])) as node:
        outside.put("again", [Sent(b"same", "key")])
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "again") == 1)
        node.stop()
        outside.delete("again")
        outside.make("again", read=False)
        outside.put("again", [Sent(b"same", "key")])
        node.start()
        case.assertEqual(consume(node, "again", 2), ["same", "same"])


# --- Kafka


def kafka_rejected_batches(case, broker, outside):
    """A record is rejected only for a fault of its own, with or without transactions, and its key stays in order."""
    outside.make("small", "small-tx", config={"max.message.bytes": "65536"})
    outside.make("compact", config={"cleanup.policy": "compact"})
    sinks = [
        {"name": "small", "channel": "small", "topic": "small"},
        {"name": "small-tx", "channel": "small", "topic": "small-tx", "transactions": True},
        {"name": "compact", "queue": "compact"},
    ]
    with connected(bridge(broker, sinks=sinks)) as node:
        texts = [str(number).ljust(70_000 if number == 50 else 12_000) for number in range(100)]
        send(node, "publish", [("small", text, {}) for text in texts])
        keys = [{} if number == 7 else {"ordering_key": str(number)} for number in range(20)]
        send(node, "enqueue", [("compact", str(number), key) for number, key in enumerate(keys)])
        for topic, count, bad in (("small", 100, 50), ("small-tx", 100, 50), ("compact", 20, 7)):
            node.wait_until(lambda topic=topic, count=count: len(values(outside, topic)) >= count - 1)
            node.wait_for_metrics(lambda topic=topic: metric(node, "dropped_total", topic) == 1)
            arrived = [int(value) for value in values(outside, topic)]
            good = [number for number in range(count) if number != bad]
            case.assertEqual(sorted(arrived) if topic == "compact" else arrived, good)


def kafka_waiting_source(case, broker, outside):
    """A source with the new group protocol stays in its group while it waits for longer than the poll interval.

    It also begins at the end that its topic had at its first start, although it was stopped before it read anything.
    """
    outside.make("slow", read=False)
    outside.put("slow", [Sent(b"old")])
    source = {"name": "slow", "topic": "slow", "queue": "narrow", "start": "latest", "batch_max": 8}
    options = {"group.protocol": "consumer", "max.poll.interval.ms": "4000"}
    with connected(bridge(broker, [source], options=options), **NARROW_QUEUE) as node:
        node.wait_until(lambda: min(outside.committed("relay-slow", "slow")) >= 0)
        node.stop()
        outside.put("slow", [Sent(b"%d" % number, str(number)) for number in range(30)])
        node.start().wait_for_metrics(lambda: metric(node, "delivered_total", "slow") == 5)
        time.sleep(5)  # longer than the poll interval
        case.assertEqual(sorted(map(int, consume(node, "narrow", 30))), list(range(30)))
        node.wait_until(lambda: sum(outside.committed("relay-slow", "slow")) == 31)
        case.assertEqual((metric(node, "failures_total", "slow"), metric(node, "delivered_total", "slow")), (0, 30))


# --- NATS


def nats_existing_consumer(case, broker, outside):
    """An operator's consumer keeps its settings, and a waiting batch is not redelivered when ``ack_wait`` passes."""
    outside.make("slow.*", read=False)
    settings = {"max_ack_pending": 50, "max_deliver": 2, "ack_wait": 1.0}
    outside.run(lambda js: js.add_consumer("slow-x", durable_name="relay-slow", filter_subject="slow.a", **settings))

    def consumer():
        return outside.run(lambda js: js.consumer_info("slow-x", "relay-slow"))

    source = {"name": "slow", "topic": "slow.b", "queue": "narrow", "start": "latest"}
    with connected(bridge(broker, [source]), **NARROW_QUEUE) as node:
        outside.put("slow.b", numbered(20))
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "slow") == 5)
        time.sleep(2.5)  # longer than all the deliveries that the consumer allows
        case.assertEqual(sorted(map(int, consume(node, "narrow", 20))), list(range(20)))
        node.wait_until(lambda: consumer().num_ack_pending == 0)
        info = consumer()
    case.assertEqual({name: getattr(info.config, name) for name in settings}, settings)
    case.assertEqual((info.config.filter_subject, info.delivered.consumer_seq), ("slow.b", 20))


def nats_unanswered_subjects(case, broker, outside):
    """A subject with a subscriber but no stream, and a denied one with a quote in it, do not block other subjects."""
    outside.make("to.fine")
    listener = {"name": "listener", "topic": "to.silent", "channel": "heard", "jetstream": False}
    sinks = [{"name": "to", "channel": "to.*"}, {"name": "denied", "channel": "to.fine", "topic": 'denied."'}]
    with connected(bridge(broker, [listener], sinks, timeout_s=3)) as node:
        send(node, "publish", [("to.silent", "1", {}), ("to.fine", "2", {})])
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "to") == 1)
        node.wait_until(lambda: "may not publish there" in node.log and "JetStream did not answer" in node.log)


# --- RabbitMQ


def rabbitmq_late_dead_topic(case, broker, outside):
    """Waiting for the dead-letter queue does not use up the deliveries of a quorum queue."""
    with outside.channel() as channel:
        channel.queue_declare("limited", durable=True, arguments={"x-queue-type": "quorum", "x-delivery-limit": 1})
    outside.put("limited", [Sent(b"bad"), *numbered(30, "k")])
    source = {"name": "limited", "topic": "limited", "channel": "{key}", "dead_topic": "late-dead", "batch_max": 10}
    with connected(bridge(broker, [source])) as node:
        node.wait_for_metrics(lambda: metric(node, "failures_total", "limited") >= 4)
        outside.make("late-dead")
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "limited") >= 30 and values(outside, "late-dead"))
        case.assertEqual((metric(node, "delivered_total", "limited"), values(outside, "late-dead")), (30, [b"bad"]))


def rabbitmq_denials_and_alarms(case, broker, outside):
    """A forbidden routing key blocks no other, and a sink waits out a memory alarm on the same connection."""
    with outside.channel() as channel:
        channel.exchange_declare("guarded", "topic")
        channel.queue_declare("allowed", durable=True)
        channel.queue_bind("allowed", "guarded", "#")
    permit = (
        'rabbit_auth_backend_internal:set_topic_permissions(<<"guest">>, <<"/">>, <<"guarded">>, <<"{}">>, <<"">>, '
        '<<"test">>)'
    )
    broker.evaluate(permit.format("^key.ok"))
    sink = {"name": "keys", "channel": "key.*", "exchange": "guarded"}
    with connected(bridge(broker, sinks=[sink], timeout_s=3)) as node:
        send(node, "publish", [("key.no" if number == 3 else "key.ok", str(number), {}) for number in range(10)])
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "keys") == 9 and "ACCESS_REFUSED" in node.log)
        case.assertEqual(
            [int(value) for value in dict.fromkeys(values(outside, "allowed"))], [0, 1, 2, 4, 5, 6, 7, 8, 9]
        )
        broker.evaluate(permit.format(".*"))
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "keys") == 10)

        broker.evaluate("vm_memory_monitor:set_vm_memory_high_watermark({absolute, 1})")
        node.wait_until(lambda: "memory" in broker.evaluate("rabbit_alarm:get_alarms()"))
        mark = len(node.log)
        node.wait_until(lambda: send(node, "publish", [("key.ok", "10", {})]) or "low on memory" in node.log)
        time.sleep(3.5)  # longer than timeout_s
        broker.evaluate("vm_memory_monitor:set_vm_memory_high_watermark(0.6)")
        node.wait_for_metrics(lambda: metric(node, "waiting", "keys") == 0)
        case.assertNotIn("trying again", node.log[mark:])


def rabbitmq_own_queues(case, broker, outside):
    """A source creates or uses a quorum queue, and removes the binding of its former topic."""
    quorum = {"x-queue-type": "quorum"}
    with outside.channel() as channel:
        channel.queue_declare("relay-given", durable=True, arguments=quorum)
    source = {"exchange": "amq.topic", "topic": "plant.#"}
    existing = {"name": "given", "channel": "a"}
    created = {"name": "made", "queue": "b", "queue_type": "quorum"}
    with connected(bridge(broker, [source | existing, source | created])) as node:
        node.stop()
        node.config["bridges"][0]["sources"][1]["topic"] = "plant.public.#"
        wait_for_routes(node.start())
        with outside.channel() as channel:
            channel.queue_declare("relay-made", durable=True, arguments=quorum | {"x-delivery-limit": 1_000_000})
            for key in ("plant.secret.x", "plant.public.x"):
                channel.basic_publish("amq.topic", key, key.encode())
        case.assertEqual(consume(node, "b", 1), ["plant.public.x"])
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "given") == 2)


# --- MQTT


def mqtt_nodes_leave(case, broker, outside):
    """When the node that reads a source stops or crashes, another one receives all later messages."""
    source = {"name": "shared", "topic": "shared/#", "channel": "{topic}"}
    with sharing(3, {"bridges": [bridge(broker, [source])], "redis": {"silent_s": 2.0}}) as (_, nodes):
        left = list(nodes)
        for node in nodes:
            wait_for_routes(node)

        def receive(count):
            """Publish messages, wait for all of them, and return the node that got the most."""
            before = {node: metric(node, "delivered_total", "shared") for node in left}
            outside.put("shared/lamp", numbered(count))

            def gain(node):
                return metric(node, "delivered_total", "shared") - before[node]

            left[0].wait_for_metrics(lambda: sum(map(gain, left)) >= count)
            return max(left, key=gain)

        for number in (signal.SIGTERM, signal.SIGKILL):
            reader = receive(30)
            reader.signal(number)
            reader.process.wait()
            left.remove(reader)
        receive(30)


def mqtt_changed_subscription(case, broker, outside):
    """After a change of topic, joining others and leaving them, each matching message arrives once and no other."""
    source = {"name": "plant", "topic": "plant/#", "queue": "plant"}
    with connected(bridge(broker, [source])) as node, contextlib.closing(RedisProcess()) as redis:
        node.config["bridges"][0]["sources"][0]["topic"] = "plant/public/#"
        for more in ({}, {"redis": {"address": redis.start().address}}, {"redis": None}):
            node.stop()
            node.config |= more
            outside.put("plant/secret/x", [Sent(b"secret")])
            outside.put("plant/public/x", [Sent(b"waited")])
            wait_for_routes(node.start())
            outside.put("plant/secret/x", [Sent(b"secret")])
            outside.put("plant/public/x", [Sent(b"live"), Sent(b"end")])
            case.assertEqual(consume(node, "plant", 3), ["waited", "live", "end"])
            node.wait_for_metrics(lambda: metric(node, "delivered_total", "plant") == 3)


def mqtt_fatal_message(case, broker, outside):
    """A message for which the broker disconnects, here for a topic with over 200 levels, does not block others."""
    outside.make("deep/a/deep/a")
    with connected(bridge(broker, sinks=[{"name": "deep", "channel": "deep.**", "topic": "{name}/{name}"}])) as node:
        send(node, "publish", [("deep" + ".a" * 110, "bad", {}), ("deep.a", "good", {})])
        node.wait_for_metrics(lambda: metric(node, "delivered_total", "deep") == 1 and values(outside, "deep/a/deep/a"))
        case.assertNotIn("trying again", node.log)
