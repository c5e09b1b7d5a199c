"""Blocking WAMP clients that keep whole messages, so that they can be compared."""

import base64
import contextlib
import hashlib
import hmac
import json
import queue
import socket
import threading

from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect

from relay.dialects.challenge_auth import cra_signature, salted_key
from relay.test.support.crossbar_comparison.routers import (
    PASSWORD,
    PUBLIC_KEY,
    REALM,
    SCRAM_COSTS,
    SIGNING_KEY,
    scram_password,
)
from relay.test.support.polling import TIMEOUT_S
from relay.test.support.samples import wamp_codes as codes

ROLES = {
    "publisher": {},
    "caller": {},
    "subscriber": {"features": {"subscription_revocation": True}},
    "callee": {"features": {"registration_revocation": True}},
}
CLIENT_NONCE = base64.b64encode(bytes(16)).decode()
_AUTHEXTRA = {"cryptosign": {"pubkey": PUBLIC_KEY}, "scram": {"nonce": CLIENT_NONCE}}


class ApplicationError(Exception):
    """Makes a procedure fail. Its arguments are the URI, and optionally the args and kwargs."""


class WebSocketTransport:
    def __init__(self, port, headers=None):
        options = {"additional_headers": headers, "user_agent_header": "comparison", "compression": None}
        self._cleanup = contextlib.ExitStack()
        connection = connect(f"ws://127.0.0.1:{port}/ws", subprotocols=["wamp.2.json"], proxy=None, **options)
        self._socket = self._cleanup.enter_context(connection)
        self.set_cookie = self._socket.response.headers.get("Set-Cookie", "")

    def send(self, text):
        self._socket.send(text)

    def __iter__(self):
        with contextlib.suppress(ConnectionClosed):
            yield from self._socket

    def close(self):
        self._cleanup.close()


class RawSocketTransport:
    def __init__(self, port):
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.sendall(b"\x7f\xf1\x00\x00")

    def send(self, text):
        self._socket.sendall(len(text).to_bytes(4) + text.encode())

    def __iter__(self):
        with self._socket.makefile("rb") as stream, contextlib.suppress(ConnectionError):
            stream.read(4)
            while header := stream.read(4):
                data = stream.read(int.from_bytes(header[1:]))
                if not header[0]:
                    yield data

    def close(self):
        with contextlib.suppress(OSError):  # The router may have closed it first.
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()


class Client:
    """A client whose procedures run in the background.

    Attributes:
        session: The session ID, or None if the client has not joined.
        invocations: The INVOCATION messages that it has answered.
    """

    def __init__(self, transport):
        self.transport = transport
        self.session = None
        self.invocations = []
        self.procedures = {}
        self._replies = queue.Queue()
        self._events = queue.Queue()
        self._request = 0
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self):
        for message in map(json.loads, self.transport):
            if message[0] == codes.EVENT:
                self._events.put(message)
            elif message[0] == codes.INVOCATION:
                self._answer(message)
            else:
                self._replies.put(message)
        self._replies.put(None)

    def _answer(self, invocation):
        self.invocations.append(invocation)
        _, request, registration, _, *payload = invocation
        try:
            result = self.procedures[registration](*(payload[0] if payload else ()))
        except ApplicationError as error:
            self.send(codes.ERROR, codes.INVOCATION, request, {}, *error.args)
        else:
            self.send(codes.YIELD, request, {}, *result)

    def send(self, *message):
        self.transport.send(json.dumps(message))

    def receive(self):
        """Return the next message other than an event or invocation, or None if the connection has closed."""
        return self._replies.get(timeout=TIMEOUT_S)

    def events(self, count):
        """Return the next ``count`` events. Any further one appears in the next case, as a difference."""
        return [self._events.get(timeout=TIMEOUT_S) for _ in range(count)]

    def ask(self, code, *elements):
        self._request += 1
        self.send(code, self._request, *elements)
        reply = self.receive()
        # Requests are numbered by the client, and their numbers would change with every case that is added.
        position = 2 if reply is not None and reply[0] == codes.ERROR else 1
        if reply is not None and reply[position] == self._request:
            reply[position] = "<request>"
        return reply

    def call(self, procedure, /, *args, **kwargs):
        return self.ask(codes.CALL, {}, procedure, args, kwargs)

    def log_in(self, methods, authid=None, password=PASSWORD, realm=REALM, **details):
        """Return the router's messages up to WELCOME or ABORT."""
        if methods[0] in _AUTHEXTRA:
            details["authextra"] = _AUTHEXTRA[methods[0]] | details.get("authextra", {})
        if authid is not None:
            details["authid"] = authid
        self.send(codes.HELLO, realm, {"roles": ROLES, "authmethods": methods, **details})

        messages = [self.receive()]
        if messages[0] is not None and messages[0][0] == codes.CHALLENGE:
            _, method, extra = messages[0]
            self.send(codes.AUTHENTICATE, _sign(method, extra, authid, password), {})
            messages.append(self.receive())
        if messages[-1] is not None and messages[-1][0] == codes.WELCOME:
            self.session = messages[-1][1]
        return messages

    def leave(self):
        """End the session, and return the router's GOODBYE."""
        self.send(codes.GOODBYE, {}, "wamp.close.normal")
        reply = self.receive()
        self.transport.close()
        return reply


def _sign(method, extra, authid, password):
    if method == "ticket":
        return password
    if method == "wampcra":
        if "salt" in extra:
            password = salted_key(password, extra["salt"], extra["iterations"], extra["keylen"])
        return cra_signature(password, extra["challenge"])
    if method == "cryptosign":
        signature = SIGNING_KEY.sign(bytes.fromhex(extra["challenge"])) if password == PASSWORD else bytes(64)
        return signature.hex() + extra["challenge"]

    client_key = hmac.digest(scram_password() if password == PASSWORD else b"wrong", b"Client Key", "sha256")
    nonce = extra["nonce"]
    signed = f"n={authid},r={CLIENT_NONCE},r={nonce},s={extra['salt']},i={SCRAM_COSTS['iterations']},c=,r={nonce}"
    signature = hmac.digest(hashlib.sha256(client_key).digest(), signed.encode(), "sha256")
    return base64.b64encode(bytes(left ^ right for left, right in zip(client_key, signature, strict=True))).decode()
