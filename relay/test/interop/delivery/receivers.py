"""A connected client of each protocol, with one interface for receiving."""

import asyncio
import json

from paho.mqtt.client import Client as Paho
from paho.mqtt.client import MQTTv5, MQTTv311
from paho.mqtt.enums import CallbackAPIVersion

from relay.client.aio import connect
from relay.test.interop.compat import cable, due, fabrica, janus, majula, teleport, with_majula
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import API_KEY, ListenerSpec, token
from relay.test.interop.compat.with_fabrica import ACCOUNT_KEY, CLIENT_KEY
from relay.test.support.samples import wamp_codes as wamp

EVENTS = "events"
SERVER_SUBSCRIPTIONS = "events of a subscription that the server made"
PUSHES = "direct messages"
CALLS = "calls"
ANY_NAME = "names that are not routes"
JOBS = "jobs"
ANSWER = b'{"done":true}'
NEVER = 1 << 33


def listeners():
    """Return the listeners that the receivers connect to."""
    web = {"protocols": ["http", "websocket", "wamp", "centrifuge"]}
    return {
        "web": ListenerSpec("relay", "WebSocket", more=web),
        "mqtt": ListenerSpec("mqtt", "TCP"),
        "cable": ListenerSpec("cable", "TCP"),
        "due": ListenerSpec("due", "TCP", options={"heartbeat_s": 3600}),
        "fabrica": ListenerSpec("fabrica", "TCP", options={"idle_timeout_s": 3600}),
        "janus": ListenerSpec("janus", "TCP", options={"encrypted": False, "clock_skew_s_max": 120}),
        "teleport": ListenerSpec("teleport", "TCP", options={"version": 7, "auth": True}),
        "majula": ListenerSpec("majula", "TCP"),
        "majula api": ListenerSpec("majula", "WebSocket", more={"protocols": ["majula", "http"]}),
        "signaling": ListenerSpec("majula", "WebSocket", more={"protocols": ["majula-signaling", "http"]}),
    }


class Receiver:
    """Subclasses implement ``log_in``, and ``receive``, which returns the next message and answers it if it is a call.

    Attributes:
        dialects: The names of the dialects that this client represents. They differ only in framing or encoding.
        receives: What reaches this client.
        name: A name for channels, direct messages and calls, which the protocol can express.
        free_name: A name that is not a route of any protocol.
        granted: A channel to which only the server subscribes the client.
    """

    dialects = ()
    receives = ()
    name_format = "note.n{}"

    def __init__(self, stage, ways):
        self.stage = stage
        self.ways = ways
        self.user = stage.unique_name()
        self.name = self.name_format.format(stage.unique_name())
        self.granted = self.name_format.format(stage.unique_name())
        self.free_name = f"free.n{stage.unique_name()}"
        self.channels = (self.name, self.free_name)

    async def request_marker(self):
        """Make the node send this client a message, if no sender can. Return a text that the message contains."""
        return ""


class QueuedReceiver(Receiver):
    """A client whose library reports its messages through callbacks."""

    def __init__(self, stage, ways):
        super().__init__(stage, ways)
        self.messages = asyncio.Queue()

    async def receive(self):
        return await self.messages.get()


class Relay(QueuedReceiver):
    dialects = ("relay.binary", "relay.json")
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES, CALLS, ANY_NAME, JOBS)

    async def log_in(self):
        client = await self.stage.enter_async_context(await connect(self.stage.url, user=self.user))
        for channel in (*self.channels, self.granted):
            await client.subscribe(channel, self._record)
        client.on_push("**", self._record)
        await client.register(self.name, self._record)
        await client.consume(self.name, self._record)

    def _record(self, event):
        self.messages.put_nowait(event.value)
        return {"done": True}


class Wamp(Receiver):
    """A client that subscribes to the names of direct messages, and so must not receive those."""

    dialects = (
        *(f"wamp.{name}{suffix}" for name in ("json", "msgpack", "cbor") for suffix in ("", ".batched")),
        *("wamp.raw", "wamp.raw.json", "wamp.raw.msgpack", "wamp.raw.cbor"),
    )
    receives = (EVENTS, ANY_NAME)

    async def log_in(self):
        self._pipe = await self.stage.pipe(self.ways["web"], path="/ws", subprotocol="wamp.2.json", text=True)
        details = {"roles": {"subscriber": {}, "callee": {}}, "authmethods": ["ticket"], "authid": self.user}
        await self._ask(wamp.CHALLENGE, wamp.HELLO, "default", details)
        await self._ask(wamp.WELCOME, wamp.AUTHENTICATE, token(self.user, self.granted), {})
        await self._ask(wamp.SUBSCRIBED, wamp.SUBSCRIBE, 1, {}, self.name)
        await self._ask(wamp.SUBSCRIBED, wamp.SUBSCRIBE, 2, {"match": "prefix"}, self.free_name)

    async def _ask(self, expected, *request):
        await self._pipe.send(json.dumps(request).encode())
        reply = await self.receive()
        assert reply[0] == expected, reply

    async def receive(self):
        message = json.loads(await self._pipe.piece())
        if message[0] == wamp.INVOCATION and message[1]:
            await self._pipe.send(json.dumps([wamp.YIELD, message[1], {}, [True]]).encode())
        return message


class WampCallee(Wamp):
    receives = (EVENTS, PUSHES, CALLS, ANY_NAME)

    async def log_in(self):
        await super().log_in()
        for number, name in enumerate(self.channels, 3):
            await self._ask(wamp.REGISTERED, wamp.REGISTER, number, {}, name)


class Mqtt3(QueuedReceiver):
    dialects = ("mqtt",)
    receives = (EVENTS, ANY_NAME)
    version = MQTTv311

    async def log_in(self):
        loop = asyncio.get_running_loop()

        def record(value):
            loop.call_soon_threadsafe(self.messages.put_nowait, value)

        client = Paho(CallbackAPIVersion.VERSION2, f"device-{self.user}", protocol=self.version)
        client.username_pw_set(self.user, token(self.user, self.granted))
        client.on_connect = lambda *_: client.subscribe([(name.replace(".", "/"), 1) for name in self.channels])
        client.on_subscribe = lambda *_: record("subscribed")
        client.on_message = lambda client, data, message: record(message.payload)
        client.connect(HOST, self.ways["mqtt"].port)
        client.loop_start()
        self.stage.callback(client.loop_stop)
        self.stage.callback(client.disconnect)
        assert await self.receive() == "subscribed"


class Mqtt5(Mqtt3):
    version = MQTTv5


class Centrifuge(Receiver):
    dialects = tuple(
        f"centrifuge.{name}"
        for name in (
            *("json", "protobuf", "http_stream", "http_stream.protobuf", "sse"),
            *("uni_websocket", "uni_http_stream", "uni_sse"),
        )
    )
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES, ANY_NAME)

    async def log_in(self):
        self._socket = majula.Json(await self.stage.pipe(self.ways["web"], path="/connection/websocket", text=True))
        await self._socket.send(id=1, connect={"token": token(self.user, self.granted)})
        assert "connect" in await self._socket.receive()
        for number, channel in enumerate(self.channels, 2):
            await self._socket.send(id=number, subscribe={"channel": channel.replace(".", ":")})
            assert "subscribe" in await self._socket.receive()

    async def receive(self):
        return await self._socket.pipe.piece()


class EventStream(Receiver):
    dialects = ("http.events",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES, ANY_NAME)

    async def log_in(self):
        query = "&".join(f"channel={channel}" for channel in self.channels)
        await self._get("web", f"/events?{query}", f"Authorization: Bearer {token(self.user, self.granted)}")

    async def _get(self, listener, path, header):
        self._reader, writer = await asyncio.open_connection(HOST, self.ways[listener].port)
        self.stage.callback(writer.close)
        writer.write(f"GET {path} HTTP/1.0\r\nHost: {HOST}\r\n{header}\r\n\r\n".encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        assert head.split()[1] == b"200", head

    async def receive(self):
        return await self._reader.readuntil(b"\n")


class Cable(Receiver):
    dialects = ("cable",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES, CALLS, ANY_NAME)

    async def log_in(self):
        self._client = cable.Cable(await self.stage.pipe(self.ways["cable"]), self.user, "phone")
        assert await self._client.connect(token(self.user, *self.channels, self.granted)) == 0

    async def receive(self):
        packet = await self._client.receive()
        if packet.type == cable.REQUEST:
            await self._client.send(cable.Packet(cable.RESPONSE, (packet.head[0], cable.OK), payload=ANSWER))
        return packet


class Teleport(Receiver):
    dialects = ("teleport",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES, CALLS, ANY_NAME)

    async def log_in(self):
        self._client = teleport.Teleport(await self.stage.pipe(self.ways["teleport"]), "7")
        reply = await self._client.authenticate(token(self.user, *self.channels, self.granted))
        assert not reply.code, reply

    async def receive(self):
        message = await self._client.receive()
        if message.type == teleport.CALL:
            await self._client.reply(message, ANSWER)
        return message


class Due(Receiver):
    dialects = ("due",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES)
    name_format = "due.{}"

    async def log_in(self):
        client = due.Due(await self.stage.pipe(self.ways["due"]), due.Format())
        await client.request(1, " ".join((self.user, *self.channels, self.granted)).encode())
        self.receive = client.receive


class Fabrica(Receiver):
    dialects = ("fabrica",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES)
    name_format = "fabrica.7.{}"

    async def log_in(self):
        client = fabrica.Fabrica(await self.stage.pipe(self.ways["fabrica"]))
        await client.request(fabrica.Packet(1, 0, data=" ".join((self.user, *self.channels, self.granted)).encode()))
        self.receive = client.receive


class Janus(Receiver):
    dialects = ("janus",)
    receives = (EVENTS, SERVER_SUBSCRIPTIONS, PUSHES)
    name_format = "janus.7.{}"

    async def log_in(self):
        client = janus.Janus(await self.stage.pipe(self.ways["janus"]), CLIENT_KEY, None)
        await client.shake_hands(janus.token_for(ACCOUNT_KEY, int(self.user), NEVER))
        await client.request(fabrica.Packet(3, 0, data=" ".join((self.user, *self.channels, self.granted)).encode()))
        self.receive = client.receive


class MajulaNode(Receiver):
    dialects = ("majula",)
    receives = (EVENTS, PUSHES, CALLS, ANY_NAME)

    async def log_in(self):
        self._node = await with_majula.linked(self.stage, self.ways["majula"])
        self.user = f"majula:{self._node.name}"
        for channel in self.channels:
            await self._node.flood(majula.TOPIC_INIT, channel)
        await with_majula.settled(self._node)

    async def receive(self):
        message = await self._node.next(None)
        if message["Type"] == majula.RPC_REQUEST:
            response = {"Fun": "", "Result": {"done": True}, "Error": ""}
            await self._node.send(majula.RPC_RESPONSE, response, InvokeId=message["InvokeId"])
        return message


class MajulaSocket(Receiver):
    dialects = ("majula.websocket",)
    receives = (EVENTS, PUSHES, CALLS, ANY_NAME)

    async def log_in(self):
        pipe = await self.stage.pipe(self.ways["majula api"], path=f"/majula/ws/{self.user}", text=True)
        self._socket = majula.Json(pipe)
        for channel in self.channels:
            await self._socket.send(method="SUBSCRIBE", topic=channel)
        await self._socket.send(method="RPC", fun="none", args={"_target_node": "none", "_provider": "none"})
        await self.receive()

    async def receive(self):
        package = await self._socket.receive()
        if package["method"] == "RPC_CALL_FROM_REMOTE":
            await self._socket.send(method="RETURN_RESULT", invokeid=package["invokeid"], result={"done": True})
        return package


class MajulaTopicStream(EventStream):
    dialects = ("majula.events",)
    receives = (EVENTS,)

    async def log_in(self):
        await self._get("majula api", f"/majula/sub?topic={self.name}", f"X-API-Key: {API_KEY}")


class MajulaPrivateStream(MajulaTopicStream):
    receives = (PUSHES, ANY_NAME)

    async def log_in(self):
        await self._get("majula api", f"/majula/h/{self.user}", f"X-API-Key: {API_KEY}")


class MajulaSignaling(Receiver):
    dialects = ("majula-signaling",)

    async def log_in(self):
        self._socket = majula.Json(await self.stage.pipe(self.ways["signaling"], path="/ws", text=True))
        self.receive = self._socket.receive
        await self._socket.send(type="register", data={"node_id": self.user, "name": self.user})
        assert (await self.receive())["data"]["status"] == "success"

    async def request_marker(self):
        await self._socket.send(type="heartbeat", data={})
        return "heartbeat_response"


RECEIVERS = (
    *(Relay, Wamp, WampCallee, Mqtt3, Mqtt5, Centrifuge, EventStream, Cable, Teleport, Due, Fabrica, Janus),
    *(MajulaNode, MajulaSocket, MajulaTopicStream, MajulaPrivateStream, MajulaSignaling),
)
