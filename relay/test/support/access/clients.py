"""Blocking clients with one interface for every protocol.

They take relay's channel names. A request returns whether it was allowed, and any failure other than a refusal raises
``AssertionError``. Everything that a client is told about a channel is appended to its ``deliveries``.
"""

import base64
import contextlib
import hashlib
import hmac
import itertools
import json
import socket
import time
from collections import deque
from typing import NamedTuple
from urllib.parse import quote, unquote

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from relay.compat.cable.protocol import packets as cable
from relay.compat.fabrica.protocol import packets as fabrica
from relay.compat.teleport.protocol import frames as teleport
from relay.dialects.mqtt import codec
from relay.dialects.mqtt.framing import PacketFramer
from relay.test.support.fixtures import cryptosign2, mqtt
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.samples import teleport_frames
from relay.test.support.samples import wamp_codes as wamp
from relay.test.support.samples.fabrica_packets import framed
from relay.wire import kinds
from relay.wire.protobuf_fields import encode_flat_message

HOST = "127.0.0.1"


class Login(NamedTuple):
    """A credential as it is sent. With a WAMP ``challenge`` method, ``password`` is the secret that signs.

    ``realm`` is what the client asks for. It adds ``headers`` to a WebSocket's request, and ``authextra`` to a HELLO.
    ``hello`` has further keys for the hello of relay's protocol or WAMP.
    """

    user: str = ""
    password: str = ""
    token: str = ""
    cookie: str = ""
    challenge: str = ""
    realm: str = ""
    headers: tuple = ()
    authextra: tuple = ()
    hello: tuple = ()


class Delivery(NamedTuple):
    """A ``message`` with its text, or a ``join`` with the member's name."""

    kind: str
    channel: str
    text: str


def encode_body(text):
    return json.dumps({"text": text}).encode()


def is_over_budget(error):
    return "user_budget" in str(error)


def signing_key(secret):
    """Derive a key for WAMP's cryptosign."""
    return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(secret.encode()).digest())


def public_key(secret):
    return signing_key(secret).public_key().public_bytes_raw().hex()


class Client:
    """Subclasses implement ``log_in``, ``_decode``, and the requests that their protocol has.

    Attributes:
        credentials: The kinds of credentials that the protocol can carry.
        reserved: The characters that it cannot express in a name.
    """

    credentials = ()
    reserved = ""

    def __init__(self, name):
        self.name = name
        self.deliveries = []
        self._replies = []
        self._ids = itertools.count(1)
        self._cleanup = contextlib.ExitStack()

    def can_name(self, name):
        return not set(name) & set(self.reserved)

    def receive(self, timeout_s=TIMEOUT_S):
        """Process the next data from the node. Raise ``EOFError`` if it ends the session, or ``TimeoutError``."""
        self._decode(self._read(timeout_s))

    def flush(self):
        """Process everything that the node has sent so far."""
        with contextlib.suppress(TimeoutError):
            while True:
                self.receive(0.001)

    def disconnect(self):
        self._cleanup.close()
        self._replies.clear()

    def _next_reply(self):
        while not self._replies:
            self.receive()
        return self._replies.pop(0)


class WebSocketClient(Client):
    def _connect(self, node, path, subprotocols, login):
        self._connect_to(node.web, path, subprotocols, login)

    def _connect_to(self, port, path, subprotocols, login):
        connection = connect(
            f"ws://{HOST}:{port}{path}",
            subprotocols=subprotocols,
            additional_headers={"Cookie": f"sessionid={login.cookie}"} if login.cookie else login.headers,
            open_timeout=TIMEOUT_S,
            compression=None,
            max_queue=None,
            ping_interval=None,
            proxy=None,
        )
        self._websocket = self._cleanup.enter_context(connection)

    def _send(self, data):
        # If the connection is closed, the next read reports it, after the messages that came before.
        with contextlib.suppress(ConnectionClosed):
            self._websocket.send(data if isinstance(data, bytes) else json.dumps(data))

    def _read(self, timeout_s):
        try:
            return self._websocket.recv(timeout_s)
        except ConnectionClosed as error:
            raise EOFError(str(error)) from None


class TcpClient(Client):
    def _connect(self, port):
        self._socket = self._cleanup.enter_context(socket.create_connection((HOST, port), TIMEOUT_S))
        self._buffer = b""

    def _send(self, data):
        # If the connection is closed, the next read reports it.
        with contextlib.suppress(ConnectionError):
            self._socket.sendall(data)

    def _read(self, timeout_s):
        self._socket.settimeout(timeout_s)
        with contextlib.suppress(ConnectionError):
            if data := self._socket.recv(65_536):
                return data
        raise EOFError("the node closed the connection")

    def _take(self, size):
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data


class RelayClient(WebSocketClient):
    credentials = ("token", "password", "cookie", "nothing")

    def __init__(self, name):
        super().__init__(name)
        self._view_numbers = {}
        self._partial_replies = deque(maxlen=100)

    def log_in(self, node, login):
        self._received = 0
        credentials = {"user": login.user, "password": login.password, "token": login.token}
        self._welcome = self._hello(node, login, realm=login.realm, **credentials)
        return True

    @property
    def session_id(self):
        return self._welcome["session"]

    def resume(self, node):
        """Continue the session on ``node``, without credentials, and return whether it still existed."""
        position = {"session": self._welcome["session"], "secret": self._welcome["secret"], "received": self._received}
        try:
            return self._hello(node, Login(), resume=position).get("resumed", False)
        except EOFError:
            return False

    def _hello(self, node, login, **hello):
        self._connect(node, "/ws", ["relay.v1.json"], login)
        self._send({"kind": "hello", "body": {"features": ["resume"], **hello, **dict(login.hello)}})
        return self._next_reply()["body"]

    def leave(self):
        self._send({"kind": "goodbye"})
        self.disconnect()

    def subscribe(self, name):
        return self._is_allowed("subscribe", name, {})

    def subscribe_with_token(self, name, token):
        return self._is_allowed("subscribe", name, {"token": token})

    def share(self, name):
        """Join a shared subscription, and leave it again."""
        group = f"$group.{self.name}.{name}"
        return self._is_allowed("subscribe", group, {}) and self._is_allowed("unsubscribe", group, {})

    def recover(self, channel):
        return self._is_allowed("subscribe", channel, {"last": 1})

    def watch(self, name):
        return self._is_allowed("subscribe", name, {"presence": True})

    def publish(self, channel, text):
        return self._is_allowed("publish", channel, {"text": text})

    def publish_without_count(self, channel, text):
        return self._is_allowed("publish", channel, {"text": text}, flags=[kinds.NO_COUNT])

    def enqueue(self, queue):
        return self._is_allowed("push", "job", {}, queue=queue)

    def push(self, name, **target):
        return self._is_allowed("push", name, {}, **target)

    def history(self, channel):
        return self._is_allowed("history", channel, {"limit": 1})

    def presence(self, channel):
        return self._is_allowed("presence", channel, {})

    def last_values(self, name):
        return self._is_allowed("last_values", name, {})

    def view(self, name, token="", is_open=False):
        """Return the texts that a view shows, by channel, or None if it is refused. Open it again if the node asks."""
        number = self._view_numbers.setdefault(name, len(self._view_numbers) + 1)
        self._partial_replies.clear()
        reply = self._request("last_values", name, {"view": number, "open": not is_open, "token": token})
        if is_open and reply.get("error_name") in ("expired", "not_found"):
            return self.view(name, token)
        if reply["kind"] != "reply":
            assert reply["error_name"] in ("denied", "unauthenticated", "expired"), reply
            return None
        return {frame["name"]: frame["body"]["text"] for frame in self._partial_replies}

    def refresh(self, token):
        return self._is_allowed("refresh", "", {"token": token})

    def bind(self, **body):
        return self._is_allowed("bind", "", body)

    def call_meta(self, procedure, argument):
        """Call one of WAMP's meta procedures, and return its result, or None if it fails."""
        reply = self._request("pull", f"$wamp.{procedure}", argument)
        return reply.get("body") if reply["kind"] == "reply" else None

    def flush(self):
        self._request("unsubscribe", "nothing", {})

    def _request(self, kind, name, body, **keys):
        self._send({"kind": kind, "seq": next(self._ids), "name": name, "body": body, **keys})
        return self._next_reply()

    def _is_allowed(self, kind, name, body, **keys):
        reply = self._request(kind, name, body, **keys)
        is_expected = reply.get("error_name") in (None, "denied", "unauthenticated", "expired", "unsupported")
        assert is_expected or is_over_budget(reply), reply
        return reply["kind"] == "reply"

    def _decode(self, data):
        frame = json.loads(data)
        if frame["kind"] not in ("welcome", "ping", "pong", "goodbye"):
            self._received += 1
        match frame["kind"]:
            case "event":
                self.deliveries.append(Delivery("message", frame["name"], frame["body"]["text"]))
            case "joined":
                self.deliveries.append(Delivery("join", frame["name"], frame["body"].get("user", "")))
            case "welcome" | "reply" | "error" if "more" not in frame.get("flags", ()):
                self._replies.append(frame)
            case "reply":
                self._partial_replies.append(frame)
            case "goodbye":
                raise EOFError(frame["body"])


class MqttClient(WebSocketClient):
    """An MQTT 5 client with a persistent session, which a second login continues."""

    credentials = ("token", "password", "cookie", "nothing")
    reserved = "#"

    SESSION_EXPIRY = 0x11
    PINGREQ = b"\xc0\0"
    FIRST_ERROR = 0x80
    REFUSALS = (0x86, 0x87)
    QUOTA_EXCEEDED = 0x97

    last_publication = None

    def log_in(self, node, login):
        self._framer = PacketFramer()
        self._connect(node, "/mqtt", ["mqtt"], login)
        password = (login.token or login.password).encode()
        options = {"user": login.user or None, "password": password or None, "properties": {self.SESSION_EXPIRY: 3600}}
        _, present, reason, _ = self._request(mqtt.connect(self.name, mqtt.V5, clean=False, **options))
        self.session_present = bool(present)
        return self._is_success(reason)

    def subscribe(self, name):
        return self.subscribe_with_token(name, "")

    def subscribe_with_token(self, name, token):
        topic = name.replace(".", "/").replace("**", "#").replace("*", "+")
        properties = codec.properties({codec.USER_PROPERTY: [("token", token)]} if token else {})
        packet = codec.packet(mqtt.SUBSCRIBE, next(self._ids).to_bytes(2), properties, codec.text(topic), b"\1")
        return self._is_success(self._request(packet)[-1])

    def publish(self, channel, text):
        packet = mqtt.publish(channel.replace(".", "/"), encode_body(text), qos=1, id_=next(self._ids), level=mqtt.V5)
        reason = self._request(packet)[-1]
        return reason != self.QUOTA_EXCEEDED and self._is_success(reason)

    def flush(self):
        self._request(self.PINGREQ)

    def _request(self, packet):
        self._send(packet)
        return self._next_reply()

    def _is_success(self, reason):
        assert reason < self.FIRST_ERROR or reason in self.REFUSALS, f"MQTT reason code {reason:#x}"
        return reason < self.FIRST_ERROR

    def _decode(self, data):
        self._framer.feed(data)
        while frame := self._framer.next(codec.LENGTH_MAX):
            first, start, end = frame
            packet = mqtt.decode_server_packet(first, codec.Reader(self._framer.data, start, end), mqtt.V5)
            if isinstance(packet, mqtt.Published):
                self.last_publication = packet
                channel = unquote(packet.topic.replace("/", "."))
                self.deliveries.append(Delivery("message", channel, json.loads(packet.payload)["text"]))
                if packet.qos:
                    self._send(mqtt.ack(mqtt.PUBACK, packet.id))
            elif first == mqtt.DISCONNECT:
                raise EOFError(packet)
            else:
                self._replies.append(packet)


class WampClient(WebSocketClient):
    credentials = ("token", "password", "cookie", "nothing", "wampcra", "cryptosign", "cryptosign2")
    reserved = "#"

    def log_in(self, node, login):
        self._subscriptions = {}
        self._procedures = {}
        self._connect(node, "/ws", ["wamp.2.json"], login)
        method = login.challenge or ("ticket" if login.token or login.password else "anonymous")
        details = {"roles": {"caller": {}, "callee": {}, "publisher": {}, "subscriber": {}}, "authmethods": [method]}
        if login.user:
            details["authid"] = login.user
        if login.authextra:
            details["authextra"] = dict(login.authextra)
        if method == "cryptosign":
            details["authextra"] = {"pubkey": public_key(login.password), **dict(login.authextra)}
        if method == "cryptosign2":
            details["authextra"] = {**cryptosign2.authextra(signing_key(login.password)), **dict(login.authextra)}

        self._send([wamp.HELLO, login.realm or "default", details | dict(login.hello)])
        reply = self._next_reply()
        if reply[0] == wamp.CHALLENGE:
            self._send([wamp.AUTHENTICATE, self._sign(login, reply[2]), {}])
            reply = self._next_reply()
        self._welcome = reply[2]
        return reply[0] == wamp.WELCOME

    def _sign(self, login, extra):
        challenge = extra.get("challenge")
        if login.challenge == "cryptosign2":
            return cryptosign2.answer(signing_key(login.password), extra)
        if login.challenge == "wampcra":
            return base64.b64encode(hmac.digest(login.password.encode(), challenge.encode(), "sha256")).decode()
        if login.challenge == "cryptosign":
            return signing_key(login.password).sign(bytes.fromhex(challenge)).hex() + challenge
        return login.token or login.password

    def can_name(self, name):
        return name != "**" and super().can_name(name)

    def subscribe(self, name):
        return self.subscribe_with_token(name, "")

    def subscribe_with_token(self, name, token):
        options = {"match": "wildcard" if "*" in name else "exact", "get_retained": True}
        if token:
            options["x_token"] = token
        self._subscribing_to = name
        return self._is_allowed(wamp.SUBSCRIBE, options, name.replace("*", ""))

    def publish(self, channel, text):
        return self._is_allowed(wamp.PUBLISH, {"acknowledge": True, "exclude_me": False}, channel, [{"text": text}])

    def call_meta(self, procedure, argument):
        """Call a meta procedure, and return its result, or None if it fails."""
        reply = self._request(wamp.CALL, {}, f"wamp.{procedure}", [argument])
        return reply[3][0] if reply[0] == wamp.RESULT and len(reply) > 3 else None

    def register(self, name, function):
        """Provide a procedure, which rejects a call by raising ``PermissionError``."""
        reply = self._request(wamp.REGISTER, {"invoke": "last"}, name)
        assert reply[0] == wamp.REGISTERED, reply
        self._procedures[reply[2]] = function

    def _invoke(self, registration, details, arguments):
        return self._procedures[registration](*arguments)

    def flush(self):
        self._request(wamp.UNREGISTER, 1)

    def _request(self, code, *elements):
        self._send([code, next(self._ids), *elements])
        return self._next_reply()

    def _is_allowed(self, code, *elements):
        reply = self._request(code, *elements)
        assert reply[0] != wamp.ERROR or "auth" in reply[4] or "expired" in reply[4] or is_over_budget(reply), reply
        return reply[0] != wamp.ERROR

    def _decode(self, data):
        match message := json.loads(data):
            case [wamp.EVENT, subscription, _, details, [{"text": text}]]:
                channel = details.get("topic") or self._subscriptions[subscription]
                self.deliveries.append(Delivery("message", unquote(channel), text))
            case [wamp.INVOCATION, request, registration, details, arguments, *_]:
                try:
                    self._send([wamp.YIELD, request, {}, [self._invoke(registration, details, arguments)]])
                except PermissionError:
                    self._send([wamp.ERROR, wamp.INVOCATION, request, {}, "app.rejected"])
            case [wamp.SUBSCRIBED, _, subscription]:
                self._subscriptions[subscription] = self._subscribing_to
                self._replies.append(message)
            case [wamp.GOODBYE | wamp.ABORT, *_]:
                raise EOFError(message)
            case [code, *_] if code != wamp.UNSUBSCRIBED:
                self._replies.append(message)


class CentrifugeClient(WebSocketClient):
    credentials = ("token", "cookie", "nothing")
    reserved = "*"

    REFUSALS = (101, 103, 109)

    def log_in(self, node, login):
        self._connect(node, "/connection/websocket", None, login)
        return self._is_allowed("connect", token=login.token)

    def subscribe(self, name):
        return self._is_allowed("subscribe", name, join_leave=True)

    def subscribe_with_token(self, name, token):
        try:
            return self._is_allowed("subscribe", name, token=token, join_leave=True)
        except EOFError:
            return False

    def publish(self, channel, text):
        return self._is_allowed("publish", channel, data={"text": text})

    def history(self, channel):
        return self._is_allowed("history", channel, limit=1)

    def presence(self, channel):
        return self._is_allowed("presence", channel)

    def refresh(self, token):
        try:
            return self._is_allowed("refresh", token=token)
        except EOFError:
            return False

    def flush(self):
        self._is_allowed("unsubscribe", "nothing")

    def _is_allowed(self, command, channel="", **parameters):
        if channel:
            parameters["channel"] = channel.replace(".", ":")
        self._send({"id": next(self._ids), command: parameters})
        error = self._next_reply().get("error")
        assert error is None or error["code"] in self.REFUSALS or is_over_budget(error), error
        return error is None

    def _decode(self, data):
        for line in data.splitlines():
            match reply := json.loads(line):
                case {"push": {"channel": channel, "pub": {"data": {"text": text}}}}:
                    self.deliveries.append(Delivery("message", channel.replace(":", "."), text))
                case {"push": {"channel": channel, "join": {"info": {"user": user}}}}:
                    self.deliveries.append(Delivery("join", channel.replace(":", "."), user))
                case {"id": _}:
                    self._replies.append(reply)


class EventStreamClient(TcpClient):
    """A client of ``/events``, which logs in and subscribes with one request."""

    credentials = ("token", "cookie", "nothing")

    def open(self, node, login, name, query=""):
        return self._get(node.web, f"/events?channel={quote(name)}{query}", login)

    def _get(self, port, path, login):
        lines = [f"GET {path} HTTP/1.0", f"Host: {HOST}:{port}"]
        if login.token:
            lines.append(f"Authorization: Bearer {login.token}")
        if login.cookie:
            lines.append(f"Cookie: sessionid={login.cookie}")
        self._connect(port)
        self._send("\r\n".join([*lines, "", ""]).encode())
        status = self._next_reply()
        assert status in (200, 401, 403), status
        return status == 200

    def _decode(self, data):
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            if line.startswith(b"HTTP/"):
                self._replies.append(int(line.split()[1]))
                self._is_publication = True
            elif line.startswith(b"event:"):
                self._is_publication = False
            elif not line:
                self._is_publication = True
            elif line.startswith(b"data:") and self._is_publication:
                self.deliveries.append(self._delivery_of(json.loads(line.removeprefix(b"data:"))))

    def _delivery_of(self, event):
        return Delivery("message", event["channel"], event["body"]["text"])


class MajulaClient(EventStreamClient):
    credentials = ("token",)

    def open(self, node, login, name):
        return self._get(node.majula, f"/majula/sub?topic={quote(name)}", login)

    def _delivery_of(self, event):
        return Delivery("message", event["topic"], event["args"]["text"])


class TeleportClient(TcpClient):
    credentials = ("token", "password")

    def log_in(self, node, login):
        self._connect(node.teleport)
        proof = login.token or f"{login.user}:{login.password}"
        frame = teleport.Frame(teleport.AUTH_CALL, b"1", codec=ord("s"), body=proof.encode())
        return self._is_allowed(teleport.write(teleport.V6, frame))

    def subscribe(self, name):
        return self._is_allowed(teleport_frames.call("/relay/subscribe", channel=name))

    def publish(self, channel, text):
        return self._is_allowed(teleport_frames.call("/relay/publish", encode_body(text), channel=channel))

    def flush(self):
        self._is_allowed(teleport_frames.HEARTBEAT)

    def _is_allowed(self, frame):
        self._send(frame)
        status = self._next_reply().status
        assert status is None or status.code == 401 or is_over_budget(status), status
        return status is None

    def _decode(self, data):
        self._buffer += data
        while len(self._buffer) >= max(4, size := int.from_bytes(self._buffer[:4])):
            frame = teleport.read(teleport.V6, self._take(size), size)
            if frame.type == teleport.PUSH:
                channel = unquote(frame.route.lstrip("/").replace("/", "."))
                self.deliveries.append(Delivery("message", channel, json.loads(frame.body)["text"]))
            else:
                self._replies.append(frame)


class CableClient(TcpClient):
    """Cable's clients cannot subscribe, and get no response to a publication, so this one only holds a session."""

    credentials = ("token", "password")

    def log_in(self, node, login):
        self._connect(node.cable)
        fields = map(cable.encode_text, (login.user, self.name, login.token or login.password))
        self._send(cable.encode_packet(cable.CONNECT, b"\1" + b"".join(fields) + cable.NO_PROPERTIES))
        return self._next_reply() == cable.encode_packet(cable.CONNACK, b"\0" + cable.NO_PROPERTIES)

    def flush(self):
        self._send(cable.encode_packet(cable.PING))
        self._next_reply()

    def _decode(self, data):
        self._buffer += data
        while self._buffer and 0 < (size := cable.packet_size(self._buffer, 0)) <= len(self._buffer):
            packet = self._take(size)
            if packet[0] >> 4 == cable.CLOSE:
                raise EOFError(packet)
            self._replies.append(packet)


class JanusClient(TcpClient):
    """Janus has no channels, so this client only holds a session."""

    credentials = ("token",)

    SYSTEM_MODULE = 1
    HANDSHAKE = 1
    TOKEN_FIELD = 3
    TIME_FIELD = 5

    def log_in(self, node, login):
        self._connect(node.janus)
        request = encode_flat_message((self.TOKEN_FIELD, login.token.encode()), (self.TIME_FIELD, int(time.time())))
        self._send(framed(fabrica.to_protobuf(fabrica.Packet(self.SYSTEM_MODULE, self.HANDSHAKE, data=request))))
        return self._next_reply().seq == self.HANDSHAKE

    def _decode(self, data):
        self._buffer += data
        while len(self._buffer) >= (size := 4 + int.from_bytes(self._buffer[:4])):
            self._replies.append(fabrica.from_protobuf(self._take(size)[4:], 0))
