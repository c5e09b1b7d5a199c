"""Connects clients to one particular process of a deployment."""

import asyncio
import contextlib
import glob
import json
import os
import secrets
import socket
import struct
import time
import urllib.error
import urllib.request
from pathlib import Path

import jwt

from relay.client.aio import connect
from relay.test.support.fixtures.mqtt_socket import MqttSocket
from relay.test.support.polling import until
from relay.test.support.scenarios.workers import Values

NETLINK_SOCK_DIAG = 4
SOCK_DIAG_BY_FAMILY = 20
NLM_F_REQUEST = 1
TCP_LISTEN = 10
ANY_COOKIE = b"\xff" * 8
NETLINK_HEADER = struct.Struct("IHH8x")
SOCKET_STATE_AND_INODE = struct.Struct("xB66xI")

HOST = "127.0.0.1"
RETRY_S = 0.5
SECRET = "only-for-this-test-" + "x" * 32
"""Serves as the signing secret, the API key and the secret of the links."""


def new_user():
    return f"u{secrets.token_hex(5)}"


def token_for(user, **claims):
    return jwt.encode({"sub": user, "exp": int(time.time()) + 3600, **claims}, jwt.Key.load(SECRET, "HS256"))


async def http_request(port, path, data=None, headers=None, method=None):
    """Return the status, headers and body of the response."""

    def send():
        request = urllib.request.Request(f"http://{HOST}:{port}{path}", data, headers or {}, method=method)
        try:
            response = urllib.request.urlopen(request, timeout=60)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status, response.headers, response.read()

    return await asyncio.to_thread(send)


class Endpoint:
    """A port that leads to one process of ``node``. The exit stack ``cleanup`` closes its clients."""

    def __init__(self, node, cleanup):
        self.node = node
        self.port = node.web
        self.pid = node.pid
        self.cleanup = cleanup

    async def client(self, user=None, claims=None, **options):
        token = token_for(user or new_user(), **claims or {})
        client = await connect(f"tcp://{HOST}:{self.port}", token=token, **options)
        self.cleanup.push_async_callback(client.close)
        return client

    async def mqtt_client(self, user, client_id="", **options):
        login = {"user": user, "password": token_for(user).encode()}
        client = await asyncio.to_thread(MqttSocket, self.port, client_id or user, **login, **options)
        return self.cleanup.enter_context(client)

    async def subscribe(self, channel, user=None, **options):
        """Subscribe a new client, and return the list that collects its values."""
        values = Values()
        client = await self.client(user)
        await client.subscribe(channel, values, **options)
        return values

    async def consume(self, queue, user=None):
        """Consume with a new client, and return the list that collects its values."""
        values = Values()
        client = await self.client(user)
        await client.consume(queue, values)
        return values

    async def publish(self, channel, *values, **options):
        """Publish with a new client, and return the last receipt."""
        async with await self.client() as client:
            receipts = [await client.publish(channel, value, **options) for value in values]
        return receipts[-1]

    async def history(self, channel):
        async with await self.client() as client:
            page = await client.history(channel)
        return [event.value for event in page.events]

    async def api(self, operation, *, bearer=SECRET, expected_status=200, retry=False, **request):
        """Run an admin operation. With ``retry``, repeat it after temporary errors, until the step times out."""
        while True:
            status, answer = await self.try_api(operation, bearer=bearer, **request)
            if not (retry and answer.get("temporary")):
                break
            await asyncio.sleep(RETRY_S)
        assert status == expected_status, (operation, status, answer)
        return answer

    async def try_api(self, operation, *, bearer=SECRET, **request):
        """Run an admin operation once, and return the HTTP status and the answer."""
        headers = {"Authorization": f"Bearer {bearer}", "Content-Type": "application/json"}
        data = json.dumps(request).encode()
        status, _, body = await http_request(self.port, f"/api/v1/{operation}", data, headers)
        return status, json.loads(body)

    async def open_connection(self):
        return await asyncio.open_connection(HOST, self.port)

    @contextlib.asynccontextmanager
    async def events(self, method, path, bearer, body=""):
        """Request server-sent events, and provide an iterator over their data lines."""
        reader, writer = await self.open_connection()
        with contextlib.closing(writer):
            headers = f"Host: {HOST}\r\nAuthorization: Bearer {bearer}\r\nContent-Length: {len(body)}"
            writer.write(f"{method} {path} HTTP/1.0\r\n{headers}\r\n\r\n{body}".encode())
            response = await reader.readuntil(b"\r\n\r\n")
            assert b" 200 " in response, response
            yield (line.removeprefix(b"data:") async for line in reader if line.startswith(b"data:"))

    @contextlib.asynccontextmanager
    async def stream(self, operation, **request):
        """Start a streaming admin operation, and provide an iterator over its replies."""
        async with self.events("POST", f"/api/v1/{operation}", SECRET, json.dumps(request)) as lines:
            yield (json.loads(line) async for line in lines)


class Balancer(Endpoint):
    """Forwards each new connection to ``target``, which a test may change, or closes it while ``is_down``."""

    def __init__(self, target):
        super().__init__(target.node, target.cleanup)
        self.target = target
        self.is_down = False
        self._writers = []

    async def start(self):
        server = await asyncio.start_server(self._forward, HOST, 0)
        self.cleanup.callback(server.close)
        self.cleanup.callback(self.cut_connections)
        self.port = server.sockets[0].getsockname()[1]
        return self

    def cut_connections(self):
        for writer in self._writers:
            if not writer.is_closing():
                writer.transport.abort()

    def stall_connections(self):
        """Make the current connections fall silent, as a change of network does."""
        for writer in self._writers:
            writer.transport.pause_reading()

    async def open_connection(self):
        return await asyncio.open_connection(HOST, self.target.port)

    async def _forward(self, reader, writer):
        # The client learns of a refused connection when its own is closed.
        with contextlib.closing(writer), contextlib.suppress(OSError, asyncio.CancelledError):
            if self.is_down:
                return
            upstream_reader, upstream_writer = await self.open_connection()
            self._writers += [writer, upstream_writer]
            await asyncio.gather(_copy(reader, upstream_writer), _copy(upstream_reader, writer))


class WorkerEndpoint(Balancer):
    """Leads to one worker, by reconnecting until the kernel chooses that process."""

    def __init__(self, target, pid):
        super().__init__(target)
        self.pid = pid

    async def open_connection(self):
        return await until(self._try_connection, "the worker to accept a connection", interval_s=0)

    async def _try_connection(self):
        os.kill(self.pid, 0)
        reader, writer = await super().open_connection()
        client_port = writer.get_extra_info("sockname")[1]
        inode = await until(lambda: _accepted_inode(self.target.port, client_port))
        if _has_socket(self.pid, inode):
            return reader, writer
        writer.transport.abort()
        return None


async def _copy(reader, writer):
    with contextlib.closing(writer), contextlib.suppress(OSError):
        while data := await reader.read(65_536):
            writer.write(data)


def _accepted_inode(server_port, client_port):
    """Return the inode of the server's end of a connection, or 0 if it has not been accepted.

    This uses sock_diag(7), because reading /proc/net/tcp for each attempt is so slow that clients time out.
    """
    address = socket.inet_aton(HOST)
    socket_id = struct.pack("!HH16s16s4x8s", server_port, client_port, address, address, ANY_COOKIE)
    query = struct.pack("BB6x", socket.AF_INET, socket.IPPROTO_TCP) + socket_id
    header = NETLINK_HEADER.pack(NETLINK_HEADER.size + len(query), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as netlink:
        netlink.send(header + query)
        reply = netlink.recv(4096)

    _, reply_type, _ = NETLINK_HEADER.unpack_from(reply)
    assert reply_type == SOCK_DIAG_BY_FAMILY, f"the kernel reports no socket on port {server_port}"
    state, inode = SOCKET_STATE_AND_INODE.unpack_from(reply, NETLINK_HEADER.size)
    return 0 if state == TCP_LISTEN else inode


def _has_socket(pid, inode):
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if os.readlink(descriptor) == f"socket:[{inode}]":
                return True
    return False


def has_descriptors(pid):
    # The main thread can end first, and the ports stay in use until the last one has.
    return bool(glob.glob(f"/proc/{pid}/task/*/fd/*"))
