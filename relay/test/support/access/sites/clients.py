"""Clients that also call and register, and that keep everything they receive for the search for secrets."""

import base64
import contextlib
import hashlib
import hmac
import http.client
import json
import secrets
import time
from datetime import UTC, datetime
from urllib.parse import urlencode

from websockets.exceptions import WebSocketException

from relay.test.support.access.clients import HOST, Client, Delivery, MqttClient, RelayClient, TcpClient, WampClient
from relay.test.support.access.sites.world import OWN_PAGE, PAGES, REMOTE
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.samples import wamp_codes as wamp


def headers_of(visit, port):
    headers = {}
    if visit.origin:
        headers["Origin"] = f"http://{HOST}:{port}" if visit.origin == OWN_PAGE else visit.origin
    if visit.proxy_header:
        headers[visit.proxy_header] = f"for={REMOTE}" if visit.proxy_header == "forwarded" else REMOTE
    return headers


class Visitor:
    """A mixin for WebSocket clients that a listener may turn away.

    Attributes:
        output: What the node has sent.
        set_cookie: The Set-Cookie header of the node's response, if any.
    """

    set_cookie = ""

    def __init__(self, name):
        super().__init__(name)
        self.output = []

    @property
    def welcome(self):
        return self._welcome

    def log_in(self, node, login):
        try:
            return super().log_in(node, login)
        except (EOFError, ConnectionError, WebSocketException) as error:
            self.output.append(repr(error))
            return False

    def _connect(self, *arguments):
        super()._connect(*arguments)
        self.set_cookie = self._websocket.response.headers.get("Set-Cookie", "")

    def _decode(self, data):
        self.output.append(data if isinstance(data, str) else data.decode("latin-1"))
        super()._decode(data)


class WampUser(Visitor, WampClient):
    @property
    def resumption(self):
        """The keys with which another HELLO resumes this session."""
        return {"resume-session": self._session_id, "resume-token": self._welcome["resume_token"]}

    def leave(self):
        self._send([wamp.GOODBYE, {}, "wamp.close.normal"])
        self.disconnect()

    def _sign(self, login, challenge):
        extra = json.loads(self.output[-1])[2]
        if "salt" in extra:
            salting = (extra["salt"].encode(), extra["iterations"], extra["keylen"])
            key = hashlib.pbkdf2_hmac("sha256", login.password.encode(), *salting)
            login = login._replace(password=base64.b64encode(key).decode())
        return super()._sign(login, challenge)

    def provide(self, name):
        """Register a procedure that returns what it is told about its caller, and return whether that is allowed."""
        reply = self._request(wamp.REGISTER, {"invoke": "last"}, name)
        assert reply[0] == wamp.REGISTERED or "auth" in reply[4], reply
        self._registration = reply[2]
        return reply[0] == wamp.REGISTERED

    def withdraw_last(self):
        self._request(wamp.UNREGISTER, self._registration)

    def _invoke(self, registration, details, arguments):
        return super()._invoke(registration, details, arguments) if registration in self._procedures else details

    def call(self, name):
        """Return the result of a call, or None if it is refused."""
        reply = self._request(wamp.CALL, {}, name, ["hello"])
        assert reply[0] == wamp.RESULT or "auth" in reply[4], reply
        return reply[3][0] if reply[0] == wamp.RESULT else None

    def call_plugin(self, name, *arguments):
        reply = self._request(wamp.CALL, {}, name, list(arguments))
        assert reply[0] == wamp.RESULT, reply
        self.output.clear()
        return reply[3][0]

    def reaches(self, name, callee):
        """Call a procedure that ``callee`` may provide, and return whether it answered."""
        self._send([wamp.CALL, next(self._ids), {}, name, ["hello"]])
        while not self._replies:
            callee.flush()
            with contextlib.suppress(TimeoutError):
                self.receive(0.001)
        return self._next_reply()[0] == wamp.RESULT

    def _decode(self, data):
        if data.startswith(f"[{wamp.WELCOME},"):
            self._session_id = json.loads(data)[1]
        if data.startswith(f"[{wamp.UNREGISTERED},0,"):  # The node has ended a registration.
            self.output.append(data)
        else:
            super()._decode(data)


class RelayUser(Visitor, RelayClient):
    @property
    def resumption(self):
        """The keys with which another hello resumes this session."""
        return {"resume": {"session": self._welcome["session"], "secret": self._welcome["secret"], "received": 0}}

    def provide(self, name):
        return self._is_allowed("register", name, {})

    def take_over(self, node, session_id, secret):
        """Try to resume another client's session, and return whether that worked."""
        self._received = 0
        self._welcome = {"session": session_id, "secret": secret}
        return self.resume(node)

    def may_subscribe(self, name):
        return self.subscribe(name) and self._is_allowed("unsubscribe", name, {})

    def call(self, name):
        reply = self._request("pull", name, "hello")
        assert reply.get("error_name") in (None, "denied"), reply
        return reply["body"] if reply["kind"] == "reply" else None

    def _decode(self, data):
        frame = json.loads(data)
        if frame["kind"] != "event" or not frame["name"].startswith("$SYS"):
            super()._decode(data)
        if frame["kind"] == "pull":
            self._send({"kind": "reply", "seq": frame["seq"], "body": {}})


class MqttUser(Visitor, MqttClient):
    REFUSALS = (*MqttClient.REFUSALS, 0x8C)


class RawMqttUser(MqttUser):
    """An MQTT client that connects without WebSocket."""

    _send = TcpClient._send
    _read = TcpClient._read

    def _connect(self, node, path, subprotocols, login):
        TcpClient._connect(self, node.web)


class InProcessUser(Client):
    """A client inside a node, which ``operator`` controls through the plugin."""

    def connect(self, operator, **identity):
        self.output = []
        self._call_plugin = lambda procedure, *arguments: operator.call_plugin(
            f"inside.{procedure}", self.name, *arguments
        )
        self.session_id = self._call_plugin("connect", identity)
        self._cleanup.callback(self._call_plugin, "close")

    def subscribe(self, name):
        return self._call_plugin("request", "subscribe", name, "")["is_allowed"]

    def provide(self, name):
        return self._call_plugin("request", "register", name, "")["is_allowed"]

    def publish(self, channel, text):
        return self._call_plugin("request", "publish", channel, text)["is_allowed"]

    def call(self, name):
        return self._call_plugin("request", "call", name, "hello").get("result")

    def flush(self):
        response = self._call_plugin("take_events")
        self.deliveries += [Delivery("message", *event) for event in response["events"]]
        if response["state"] != "ready":
            raise EOFError(response["state"])


class HttpClient(Client):
    """Keeps one connection open for as long as the node allows, as a proxy or a connection pool does."""

    def __init__(self, port):
        super().__init__(f"connection to {port}")
        self.output = []
        self._port = port
        self._connection = http.client.HTTPConnection(HOST, port, timeout=TIMEOUT_S)

    def disconnect(self):
        """Do nothing, because the connection is meant to outlast its request."""

    def close(self):
        self._connection.close()

    def send(self, request, text, ahead_s):
        """Send one of the model's requests, which publishes ``text`` if anything, and return whether it succeeded."""
        headers = headers_of(request.visit, self._port)
        if request.path in PAGES:
            status, _ = self._exchange("GET", request.path, None, headers)
            return status in (400, 422) if request.path == "/events" else status == 200  # It names no channel.
        if request.path.startswith("/api/"):
            fields = {"channel": request.name, "body": {"text": text}} if request.name else {}
            if request.secret:
                headers["Authorization"] = f"Bearer {request.secret}"
            return self._exchange("POST", request.path, json.dumps(fields), headers)[0] == 200

        body = json.dumps(
            {"topic" if request.path == "/publish" else "procedure": request.name, "args": [{"text": text}]}
        )
        query = _signed_query(request, body, ahead_s) if request.secret else ""
        status, response = self._exchange("POST", request.path + query, body, headers)
        return status == 200 and "error" not in json.loads(response)

    def _exchange(self, method, path, body, headers):
        """Return the status and the body. If the node has closed the connection, try a new one."""
        for _ in range(2):
            try:
                self._connection.request(method, path, body, {"Content-Type": "application/json", **headers})
                response = self._connection.getresponse()
                self.output.append(response.read().decode())
                return response.status, self.output[-1]
            except ConnectionError:
                self._connection.close()
        return 0, ""


def _signed_query(request, body, ahead_s):
    signed_at = datetime.fromtimestamp(time.time() + ahead_s - request.age_s, UTC)
    query = {
        "key": request.key,
        "timestamp": f"{signed_at:%Y-%m-%dT%H:%M:%S.000Z}",
        "seq": "1",
        "nonce": str(secrets.randbits(53)),
    }
    digest = hmac.digest(request.secret.encode(), ("".join(query.values()) + body).encode(), "sha256")
    return "?" + urlencode(query | {"signature": base64.urlsafe_b64encode(digest)})
