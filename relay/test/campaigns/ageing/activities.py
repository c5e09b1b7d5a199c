"""What the clients do. Each round has a number, from which its new users and names, and its way of ending, follow."""

import asyncio
import collections
import contextlib
import itertools
import json
import ssl
import time

from websockets.asyncio.client import connect as connect_websocket

from relay.client.aio import connect
from relay.client.options import ClientOptions, TlsFiles
from relay.errors import RelayError
from relay.test.campaigns.ageing.caches import ENTRIES_MAX
from relay.test.interop.topologies.endpoints import HOST, Balancer, Endpoint, http_request, token_for
from relay.test.support.fixtures import mqtt
from relay.test.support.fixtures.mqtt_socket import PUBACK, SUBACK, MqttSocket
from relay.test.support.fixtures.wamp import REGISTER, REGISTERED, SUBSCRIBE, SUBSCRIBED, WELCOME
from relay.test.support.fixtures.wamp_socket import WampSocket

TIMEOUT_S = 90
CATALOG_BYTES = 200_000
JOB_OPTIONS = {"track": True, "cancellable": True, "time_limit_s": 2}
JOB_ENDINGS = ("succeed", "fail", "succeed", "cancel", "overrun")
CACHED_NAMES = 16_400
"""More names than any of a node's caches of names holds."""


class Tally:
    """Counts how often each activity has succeeded and failed. On a busy host, a failure must not end the run."""

    def __init__(self):
        self.successes = collections.Counter()
        self.failures = collections.Counter()
        self.last_errors = {}

    async def attempt(self, name, work):
        try:
            await asyncio.wait_for(work, TIMEOUT_S)
        except Exception as error:  # noqa: BLE001 - the report shows it
            self.failures[name] += 1
            self.last_errors[name] = repr(error)
        else:
            self.successes[name] += 1


def client_options(certificate):
    return ClientOptions(tls=TlsFiles(ca=certificate), connect_timeout_s=TIMEOUT_S, positions_max=ENTRIES_MAX)


def ignore(event):
    pass


async def drain(stream):
    return [item async for item in stream]


# --- with any Python client -------------------------------------------------------------------------------------------


async def use_services(client, name, number, leaves_all_open=False):
    """Use channels, procedures, keys, a room and the plugin."""
    channel = await client.subscribe(f"durable.{name}", ignore, presence=True)
    await client.publish(f"durable.{name}", number, idempotency_key=name)
    procedure = await client.register(f"own.{name}", lambda call: number)
    await client.call(f"own.{name}")
    room = await client.rooms.join_or_create("race.*", {"round": number})
    room.input(number)
    await _watch_key(client, f"carts/{name}")
    await _call_plugin(client, name, number)
    if not leaves_all_open:
        await asyncio.gather(channel.unsubscribe(), procedure.unregister(), room.leave())


async def _watch_key(client, key):
    async with asyncio.TaskGroup() as tasks:
        watch = tasks.create_task(drain(client.keys.watch(key)))
        await client.keys.put(key, "full")
        await client.keys.delete(key)
        watch.cancel()


async def _call_plugin(client, name, number):
    receipt = await client.call("shop.order", {"products": [name, "tea"]})
    assert receipt.value == {"lines": 2, "catalog_bytes": CATALOG_BYTES}, receipt.value
    match number % 5:
        case 0:
            await client.call("shop.announce", name)
        case 1:
            await _expect_error(client.call("shop.fail", name))
        case 2:
            await _expect_error(client.call("shop.hang", name, timeout_s=0.3))
        case 3:
            await _expect_error(client.call("shop.order", {"products": []}))
        case 4:
            await _expect_error(client.call(f"shop.{name}"))


async def _expect_error(call):
    with contextlib.suppress(RelayError):
        reply = await call
        raise AssertionError(f"expected an error, but got {reply}")


async def run_job(job):
    job.progress("started")
    if job.value["ending"] == "fail":
        raise ValueError("this job is meant to fail")
    if job.value["ending"] != "succeed":
        await asyncio.sleep(3600)
    return "x" * 1000


async def follow_job(client, queue, number):
    """Enqueue a tracked job, and follow it to its end, directly or through the plugin."""
    ending = JOB_ENDINGS[number % len(JOB_ENDINGS)]
    value = {"ending": ending, "document": "x" * 5000}
    receipt = await client.enqueue(queue, value, track=True, ordering_key=f"order{number}")
    if ending == "cancel":
        await client.cancel_job(receipt.handle)
    if number % 2:
        await drain(client.call_stream("shop.follow", receipt.handle))
    statuses = await drain(client.follow_job(receipt.handle))
    assert (statuses[-1].state == "done") == (ending == "succeed"), (ending, statuses[-1])
    if statuses[-1].state == "dead":
        await client.queue(queue, "remove")


# --- short-lived clients, which the campaign's own process runs -------------------------------------------------------


def _short_token(user):
    return token_for(user, exp=int(time.time()) + 2 * TIMEOUT_S)


async def visit_with_python(site, node, number):
    """Use the services over TLS. Every other client loses its connection, and resumes its session."""
    user = f"visitor{number}"
    async with contextlib.AsyncExitStack() as cleanup:
        endpoint = Endpoint(node, cleanup)
        endpoint.port = node.stream
        proxy = await Balancer(endpoint).start()
        url = f"wss://{HOST}:{proxy.port}/ws"
        async with await connect(url, token=_short_token(user), options=client_options(site.certificate)) as client:
            await client.subscribe("lobby", ignore, presence=True)
            if number % 2:
                proxy.cut_connections()
            await use_services(client, user, number, leaves_all_open=number % 4 < 2)


async def visit_with_mqtt(site, node, number):
    """Subscribe and publish. Some devices have stored sessions, and every other one vanishes and leaves a will."""
    user = f"device{number}"
    login = {"user": user, "password": _short_token(user).encode(), "will": (f"wills/{user}", b"gone", 0, False)}

    def visit():
        with MqttSocket(node.web, user, clean=number % 5 > 0, **login) as device:
            assert device.request(mqtt.subscribe(1, f"commands/{user}/#", options=1))[0] == SUBACK
            assert device.request(mqtt.publish(f"readings/{user}", b"20", qos=1, id_=2))[0] == PUBACK
            if number % 2:
                device.disconnect()

    await asyncio.to_thread(visit)


async def visit_with_wamp(site, node, number):
    user = f"component{number}"

    def visit():
        with contextlib.closing(WampSocket(node.web)) as component:
            assert component.with_ticket(user, _short_token(user))[0] == WELCOME
            assert component.ask(SUBSCRIBE, {}, f"topics.{user}")[0] == SUBSCRIBED
            assert component.ask(REGISTER, {}, f"own.{user}")[0] == REGISTERED

    await asyncio.to_thread(visit)


async def visit_with_centrifuge(site, node, number):
    user = f"browser{number}"
    commands = {
        "connect": {"token": _short_token(user)},
        "subscribe": {"channel": user},
        "publish": {"channel": f"from-{user}", "data": {}},
    }
    url = f"wss://{HOST}:{node.stream}/connection/websocket"
    context = ssl.create_default_context(cafile=site.certificate)
    async with connect_websocket(url, ssl=context, proxy=None, open_timeout=TIMEOUT_S) as websocket:
        for command_id, (name, arguments) in enumerate(commands.items(), 1):
            await websocket.send(json.dumps({"id": command_id, name: arguments}))
            reply = json.loads(await websocket.recv())
            assert name in reply, reply
        if number % 2:
            websocket.transport.abort()


async def visit_with_http(site, node, number):
    """Read a server-sent event that the HTTP API publishes, and sometimes scrape the metrics."""
    endpoint = Endpoint(node, site.cleanup)
    channel = f"news.reader{number}"
    async with endpoint.events("GET", f"/events?channel={channel}", _short_token(f"reader{number}")) as events:
        await endpoint.api("publish", channel=channel, body=number)
        await anext(events)
    if number % 4 == 0:
        status, _, _ = await http_request(node.web, "/metrics")
        assert status == 200, status


async def visit_tunnel(site, node, number):
    """Fetch the catalog through ``relay expose``. Every other visitor leaves before the end."""
    reader, writer = await asyncio.open_connection(node.config["tunnels"]["interface"], site.reserved_port)
    with contextlib.closing(writer):
        writer.write(b"GET /catalog HTTP/1.0\r\n\r\n")
        await reader.readexactly(CATALOG_BYTES if number % 2 else 1)


VISITS = (visit_with_python, visit_with_mqtt, visit_with_wamp, visit_with_centrifuge, visit_with_http, visit_tunnel)


def fill_name_caches(node, count):
    """Publish to ``count`` new topics, which the rounds alone would take hours to do. This blocks."""
    user = f"filler{node.web}"
    topics = (f"filling/the/caches/{number}" for number in range(count))
    with MqttSocket(node.web, user, user=user, password=token_for(user).encode()) as device:
        while batch := list(itertools.islice(topics, 200)):
            device.send(b"".join(map(mqtt.publish, batch)))
            assert device.request(mqtt.publish(batch[-1], qos=1, id_=1))[0] == PUBACK
