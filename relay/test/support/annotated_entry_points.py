"""An application whose entry points all have the same annotations, and callers that reach them in each encoding."""

import base64
import json
from collections.abc import AsyncIterator
from itertools import count

import cbor2
import msgspec
from twisted.internet.protocol import Protocol

from relay import errors
from relay.app import Context, push, route, unknown
from relay.rooms import Room, backend_method
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body

HELLO, WELCOME, CHALLENGE, AUTHENTICATE, ERROR, CALL, RESULT = 1, 2, 4, 5, 8, 48, 50
WAMP_SERIALIZERS = {
    "json": (1, lambda message: json.dumps(message).encode(), json.loads),
    "msgpack": (2, msgspec.msgpack.encode, msgspec.msgpack.decode),
    "cbor": (3, cbor2.dumps, cbor2.loads),
}


class Application:
    """Every entry point takes an ``argument_type``, and returns ``result`` as a ``result_type``.

    Attributes:
        seen: The user and the argument of each invocation. The user is None where the code is not given one.
        viewers: The user for which each view was made.
    """

    def __init__(self, argument_type, result_type, result):
        self.seen = []
        self.viewers = []

        def run(user, value):
            self.seen.append((user, value))
            return result

        @route("")
        class Handlers:
            def call(self, ctx: Context, value: argument_type) -> result_type:
                return run(ctx.user, value)

            def call_without_context(self, value: argument_type) -> result_type:
                return run(None, value)

            @push
            def push(self, ctx: Context, value: argument_type) -> None:
                run(ctx.user, value)

            @unknown
            async def other(self, ctx: Context, value: argument_type) -> result_type:
                return run(ctx.user, value)

            async def stream(self, ctx: Context, value: argument_type) -> AsyncIterator[result_type]:
                yield run(ctx.user, value)

            def become(self, ctx: Context, user: str) -> None:
                ctx.bind(user)

        def handle(event) -> result_type:
            return run(event.sender_user, event.decode(argument_type))

        class Plugin:
            name = "annotated"

            def routes(self):
                return [Handlers()]

            async def start(self, node):
                client = await node.connect(user="inside")
                await client.register("provided", handle)
                await client.consume("jobs", handle, track=True)

        class SharedState(Room):
            pattern = "shared.*"
            state: result_type

            def created(self):
                self.state = result

        viewers = self.viewers

        class Game(Room):
            pattern = "game.*"

            def created(self):
                self.state = {}

            def input(self, player, value: argument_type):
                run(player.user, value)

            def asked(self, member, name, value: argument_type) -> result_type:
                return run(member.user, value)

            @backend_method
            def adjust(self, value: argument_type) -> result_type:
                return run(None, value)

            def view(self, member) -> result_type:
                viewers.append(member.user)
                return result

        self.plugin = Plugin()
        self.room_classes = {"Game": Game, "SharedState": SharedState}


class NativeCaller:
    """A Python client that encodes its bodies with ``codec``."""

    def __init__(self, case, codec, token):
        self._case = case
        self._codec = codec
        self.client = case.connect_outside(token=token)

    def call(self, name, value):
        return self._case.wait(self.client.call(name, value, codec=self._codec)).value

    def push(self, name, value):
        self._case.wait(self.client.push(name, value, codec=self._codec))

    def stream(self, name, value):
        async def read():
            async with self.client.call_stream(name, value, codec=self._codec) as replies:
                return [reply.value async for reply in replies]

        return self._case.wait(read())[0]

    def run_job(self, queue, value):
        async def follow():
            queued = await self.client.enqueue(queue, value, codec=self._codec, track=True)
            return [status async for status in self.client.follow_job(queued.handle)][-1]

        status = self._case.wait(follow())
        if status.state != "done":
            self._case.flushLoggedErrors(errors.BadBody)
            raise errors.BadBody(f"the job is {status.state}")
        return status.result


class ApiCaller:
    """Uses the operations from which the HTTP and gRPC APIs are derived."""

    def __init__(self, case, codec, token):
        self._case = case
        self._codec = codec

    def call(self, name, value):
        data = base64.b64encode(encode_body(value, kinds.CODEC_NUMBERS[self._codec])).decode()
        reply = self._case.wait(self._case.node.operate("call", {"name": name, "data": data, "codec": self._codec}))
        if reply.body is not msgspec.UNSET:
            return reply.body
        return decode_body(reply.data, kinds.CODEC_NUMBERS[reply.codec])


class WampCaller(Protocol):
    """A WAMP client on RawSocket, with the serializer ``codec``."""

    def __init__(self, case, codec, token):
        self._case = case
        number, self._encode, self._decode = WAMP_SERIALIZERS[codec]
        self._buffer = b""
        self._request_ids = count(1)
        case.dial(self)
        self.transport.write(bytes([0x7F, 0xF0 | number, 0, 0]))
        self._read(4)
        roles = {"caller": {"features": {"progressive_call_results": True}}}
        self._send(HELLO, "default", {"roles": roles, "authmethods": ["ticket"]})
        case.assertEqual(self._receive()[0], CHALLENGE)
        self._send(AUTHENTICATE, token, {})
        case.assertEqual(self._receive()[0], WELCOME)

    def dataReceived(self, data):
        self._buffer += data

    def call(self, name, value):
        return self._results(name, value, {})[0]

    def stream(self, name, value):
        return self._results(name, value, {"receive_progress": True})[0]

    def _results(self, name, value, options):
        self._send(CALL, next(self._request_ids), options, name, [value])
        results = []
        while True:
            message = self._receive()
            if message[0] == ERROR:
                is_invalid = message[4] == "wamp.error.invalid_argument"
                raise (errors.BadBody if is_invalid else errors.InternalError)(str(message))
            self._case.assertEqual(message[0], RESULT)
            results.append(message[3][0] if message[3:] and message[3] else None)
            if not message[2].get("progress"):
                return results

    def _send(self, *message):
        body = self._encode(list(message))
        self.transport.write(len(body).to_bytes(4) + body)

    def _receive(self):
        return self._decode(self._read(int.from_bytes(self._read(4))))

    def _read(self, size):
        self._case.wait_until(lambda: len(self._buffer) >= size)
        data, self._buffer = self._buffer[:size], self._buffer[size:]
        return data
