"""A Majula node with a single link, and a client for Majula's WebSocket API.

::

    u8 2 for the last fragment, else 4 | u24 length | fragment

The concatenated fragments form one JSON object, which has all the keys of ``BLANK``.
"""

from __future__ import annotations

import hmac
import itertools
import json
import secrets
import time
from collections.abc import Callable
from typing import Any, Final

from relay.test.interop.compat.fields import counted
from relay.test.interop.compat.pipes import Pipe

HEARTBEAT, COST_REQUEST, COST_ACK, QUIT, HELLO, REGISTER, OTHER, TOPIC_INIT, TOPIC_EXIT, PUBLISH = range(10)
TOPICS, RPC_REQUEST, RPC_RESPONSE, SERVICES, P2P, FRP_DATA, FRP_ACK, FRP_CLOSE, FRP_RESEND = range(10, 19)
BLANK: Final = {
    "Type": 0,
    "Data": "",
    "BundleTo": None,
    "Entity": "",
    "From": "",
    "To": "",
    "Route": "",
    "TTL": 0,
    "Lost": False,
    "VersionSeq": 0,
    "LastSender": "",
    "InvokeId": 0,
}
FRAGMENT_BYTES_MAX: Final = 4092
LAST, MORE = b"\2", b"\4"

Message = dict[str, Any]


def pack(message: Message) -> bytes:
    text = json.dumps(BLANK | message, separators=(",", ":")).encode()
    pieces = [text[at : at + FRAGMENT_BYTES_MAX] for at in range(0, len(text), FRAGMENT_BYTES_MAX)]
    return b"".join(MORE + counted(3, piece) for piece in pieces[:-1]) + LAST + counted(3, pieces[-1])


def register(node: str, token: str, now: int | str, nonce: int | str) -> Message:
    """Return the message with which each side opens a link."""
    signed = f"{node}|{now}|{nonce}"
    signature = hmac.new(token.encode(), signed.encode(), "md5").hexdigest()
    return {"Type": REGISTER, "Data": f"{signed}|{signature}", "From": node}


class Node:
    """A Majula node. ``neighbour`` is the name of the node at the other end."""

    def __init__(self, pipe: Pipe, name: str, token: str) -> None:
        self.pipe = pipe
        self.name = name
        self.token = token
        self.neighbour = ""
        self._numbers = itertools.count(1)
        self._unclaimed: list[Message] = []

    async def send_register(self) -> None:
        await self.pipe.send(pack(register(self.name, self.token, int(time.time()), secrets.randbits(63))))

    async def join(self) -> None:
        """Register, and have the link measured from both sides."""
        await self.send_register()
        theirs = await self._read()
        self.neighbour, now, nonce, _ = theirs["Data"].split("|")
        assert theirs == BLANK | register(self.neighbour, self.token, now, nonce), theirs
        await self.flood(HELLO, self.name)
        began = time.time_ns()
        await self.send(COST_REQUEST, str(began))
        assert (await self.next(COST_ACK))["Data"] == str(began)
        link = {
            "source": self.name,
            "target": self.neighbour,
            "cost": time.time_ns() - began,
            "version": 1,
            "Channel": f"{self.name}-1",
            "LastUpdateTime": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
        }
        await self.flood(HEARTBEAT, {self.name: {self.neighbour: link}})
        await self.next(COST_REQUEST)

    async def send(self, kind: int, data: Any, to: str = "", **more: Any) -> None:
        """Send to one node. ``data`` is encoded as JSON unless it is a string."""
        await self.flood(kind, data, **{"To": to or self.neighbour, "Route": self.neighbour, "TTL": 100, **more})

    async def flood(self, kind: int, data: Any, **more: Any) -> None:
        """Send to all nodes."""
        message = {
            "Type": kind,
            "Data": data if isinstance(data, str) else json.dumps(data),
            "From": self.name,
            "TTL": 1,
            "VersionSeq": next(self._numbers),
            "LastSender": self.name,
        }
        await self.pipe.send(pack(message | more))

    async def next(self, kind: int | None, matches: Callable[[Message], bool] = lambda message: True) -> Message:
        """Return the oldest unclaimed message that matches, answering cost requests meanwhile. None is any kind."""
        for at in itertools.count():
            if at == len(self._unclaimed):
                self._unclaimed.append(message := await self._read())
                assert message["LastSender"] == self.neighbour, message
                if message["Type"] == COST_REQUEST:
                    await self.send(COST_ACK, message["Data"])
            if kind in (None, self._unclaimed[at]["Type"]) and matches(self._unclaimed[at]):
                break
        return self._unclaimed.pop(at)

    async def call(self, provider: str, fun: str, params: Any, to: str = "") -> Any:
        number = next(self._numbers)
        await self.send(RPC_REQUEST, {"Fun": fun, "Params": params}, to, Entity=provider, InvokeId=number)
        response = await self.next(RPC_RESPONSE)
        assert (response["To"], response["Route"], response["InvokeId"]) == (self.name, self.name, number), response
        return json.loads(response["Data"])

    async def answer(self, provider: str, fun: str, params: Any, result: Any) -> Message:
        """Check that the next request is this one, and respond with ``result``."""
        request = await self.next(RPC_REQUEST)
        assert (request["Entity"], json.loads(request["Data"])) == (provider, {"Fun": fun, "Params": params}), request
        assert request["To"] == request["Route"] == self.name, request
        data = {"Fun": fun, "Result": result, "Error": ""}
        await self.send(RPC_RESPONSE, data, request["From"], InvokeId=request["InvokeId"])
        return request

    async def _read(self) -> Message:
        text = b""
        while (frame := await self.pipe.frame(_size))[:1] == MORE:
            text += frame[4:]
        assert frame[:1] == LAST, frame[:40]
        message: Message = json.loads(text + frame[4:])
        assert list(message) == list(BLANK), message
        return message


class Json:
    """Sends one JSON object per message, as the WebSocket API and signaling do."""

    def __init__(self, pipe: Pipe) -> None:
        self.pipe = pipe

    async def send(self, **fields: Any) -> None:
        await self.pipe.send(json.dumps(fields).encode())

    async def receive(self) -> Any:
        return json.loads(await self.pipe.piece())


def _size(data: bytes) -> int | None:
    return 4 + int.from_bytes(data[1:4]) if len(data) >= 4 else None
