"""Listeners and compatibility scenarios for Fabrica Net and Janus clients."""

from __future__ import annotations

import asyncio
import time
from typing import Any, Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from websockets.exceptions import InvalidStatus

from relay.test.interop.compat import cable, with_cable, with_teleport
from relay.test.interop.compat.fabrica import PACK_BYTES_MAX, Fabrica, Packet
from relay.test.interop.compat.fields import fields_of, protobuf
from relay.test.interop.compat.janus import HEARTBEAT, LOGOUT, SYSTEM, UNEXPECTED, Janus, is_since, token_for
from relay.test.interop.compat.pipes import Pipe
from relay.test.interop.compat.stage import ListenerSpec, Stage, assert_equal, failure, rows
from relay.test.interop.compat.teleport import PUSH

ACCOUNT_KEY: Final = b"0123456789abcdef0123456789abcdef"
CLIENT_KEY: Final = Ed25519PrivateKey.from_private_bytes(b"\3" * 32)
SERVER_KEY: Final = Ed25519PrivateKey.from_private_bytes(b"\4" * 32)
KEYS: Final = {
    "client_key": CLIENT_KEY.public_key().public_bytes_raw().hex(),
    "server_key": SERVER_KEY.private_bytes_raw().hex(),
    "clock_skew_s_max": 120,
}
ROOMS: Final = {"modules": [{"mod": 6, "type": "room"}]}
TRANSPORTS: Final = ("TCP", "TLS", "WebSocket", "KCP", "KCP, smux")
FABRICA: Final = [ListenerSpec("fabrica", transport, options=ROOMS) for transport in TRANSPORTS]
JANUS: Final = [ListenerSpec("janus", transport, options=KEYS) for transport in TRANSPORTS]
RAW: Final = ListenerSpec("fabrica", "TCP", "raw packs", {"packets": "raw"})
PLAIN: Final = ListenerSpec("janus", "TCP", "not encrypted", {"encrypted": False, "clock_skew_s_max": 120})
ENDING: Final = [way for way in (*FABRICA, *JANUS) if way.transport != "KCP"]
"""The listeners on which a client can see that its connection is closed."""


async def _pipe(stage: Stage, way: ListenerSpec) -> Pipe:
    # A server of Fabrica with its default list of origins takes just this one, so that is what clients send.
    return await stage.pipe(way, path="/ws", origin="*")


def _token(user: str, lifetime_s: int = 600) -> bytes:
    return token_for(ACCOUNT_KEY, int(user), int(time.time()) + lifetime_s)


async def _janus(stage: Stage, way: ListenerSpec, signer: Ed25519PrivateKey = CLIENT_KEY) -> Janus:
    return Janus(await _pipe(stage, way), signer, SERVER_KEY.public_key() if "server_key" in way.options else None)


async def player(stage: Stage, way: ListenerSpec, user: str) -> Any:
    """Return a Fabrica or Janus client that is logged in."""
    if way.dialect == "janus":
        janus = await _janus(stage, way)
        await janus.shake_hands(_token(user))
        return janus
    client = Fabrica(await _pipe(stage, way))
    assert_equal(await client.request(Packet(1, 0, 1, data=user.encode())), Packet(1, 0, 1, data=b"auth success"))
    return client


async def requests(stage: Stage, way: ListenerSpec) -> None:
    """Login; requests to a handler and to relay's client, with the key of the object."""
    user = stage.unique_name()
    client = await player(stage, way, user)
    assert_equal((await client.request(Packet(2, 0, 1, data=b"Hello Alice!"))).data, b"Hello Alice!")
    for mod, obj, key in ((3, -5, "player:-5"), (6, 1 << 40, f"room:{1 << 40}")):
        calls = await stage.provider(f"{way.dialect}.{mod}.7")
        reply = await client.request(Packet(mod, 7, obj, 9, b"\0\xff", data_version=4))
        pull = await calls.get()
        assert_equal((reply.obj, reply.index, reply.data), (obj, int(pull.metadata["index"]), b"\xff\0"))
        assert_equal((pull.sender_user, pull.fields["ordering_key"], pull.metadata["data_version"]), (user, key, "4"))
    sent = [b"%d" % number * 50 for number in range(100)]
    for data in sent:
        await client.send(Packet(2, 0, data=data))
    assert_equal([(await client.receive()).data for _ in sent], sent)


async def pushes(stage: Stage, way: ListenerSpec) -> None:
    """Push, multicast and broadcast from relay's client."""
    users = (stage.unique_name(), stage.unique_name())
    channel = f"room.{stage.unique_name()}"
    own = await stage.relay_client()
    first, second = [await player(stage, way, user) for user in users]
    for user in users:
        joining = {"uid": user, "channels": {channel: ""}}
        assert_equal((await stage.http(with_cable.BACK_END, "/joinChannel", joining))[0], 200)
    await own.push(f"{way.dialect}.4.1", b"one", user=users[0])
    await own.publish(channel, b"some", metadata={"mod": "4", "seq": "2"})
    await own.push(f"{way.dialect}.4.3", b"all", all=True)
    all_pushes = [(4, 1, b"one"), (4, 2, b"some"), (4, 3, b"all")]
    for client, expected in ((first, all_pushes), (second, all_pushes[1:])):
        assert_equal(
            [(packet.mod, packet.seq, packet.data) for packet in [await client.receive() for _ in expected]], expected
        )


async def meets_others(stage: Stage, way: ListenerSpec) -> None:
    """Request to a peer of Teleport, and a push from it."""
    user = stage.unique_name()
    client = await player(stage, way, user)
    peer = await with_teleport.peer(stage, with_teleport.FOR_OTHERS)
    answering = with_teleport.answer_one(peer, f"/{way.dialect}/50/1", b"\x08\x01", b"\x08\x02")
    reply, _ = await asyncio.gather(client.request(Packet(50, 1, data=b"\x08\x01")), answering)
    assert_equal(reply.data, b"\x08\x02")
    await peer.send(PUSH, f"/{way.dialect}/51/2", b"[1]", metadata={"relay.user": user})
    pushed = await client.receive()
    assert_equal((pushed.mod, pushed.seq, pushed.data), (51, 2, b"[1]"))


async def too_long(stage: Stage, way: ListenerSpec) -> None:
    """A pack of 16 385 bytes ends its connection, and no other."""
    client = await player(stage, way, stage.unique_name())
    other = await player(stage, way, stage.unique_name())
    await client.send_pack(bytes(PACK_BYTES_MAX + 1))
    await _expect_disconnect(client)
    assert_equal((await other.request(Packet(2, 0, data=b"still"))).data, b"still")


async def _expect_disconnect(client: Fabrica) -> None:
    if isinstance(client, Janus):
        last = await client.receive()
        assert_equal((last.mod, last.seq), (SYSTEM, LOGOUT))
    await client.pipe.ended()


async def refused(stage: Stage, way: ListenerSpec) -> None:
    """A login that fails ends the connection without a reply."""
    if way.dialect == "fabrica":
        client = Fabrica(await _pipe(stage, way))
        await client.send(Packet(1, 0))
        await client.pipe.ended()
        return
    for why, signer, token, skew_s in (
        ("expired", CLIENT_KEY, _token("1", -600), 0),
        ("not a token of the account service", CLIENT_KEY, token_for(bytes(32), 1, 1 << 32), 0),
        ("signed by another", SERVER_KEY, _token("1"), 0),
        ("an old handshake", CLIENT_KEY, _token("1"), -600),
    ):
        janus = await _janus(stage, way, signer)
        outcome = await failure(janus.shake_hands(token, skew_s))
        assert isinstance(outcome, EOFError), (why, outcome)


async def system(stage: Stage, way: ListenerSpec) -> None:
    """Heartbeat; a call that fails; the user as object; 100 KB compressed."""
    user = stage.unique_name()
    now = int(time.time())
    client = await player(stage, way, user)
    numbers, _ = fields_of((await client.request(Packet(SYSTEM, HEARTBEAT, data=protobuf({1: now})))).data)
    assert is_since(numbers[1], now) and numbers[2] == 1, numbers
    await client.send(Packet(99, 1))
    failed = await client.receive()
    assert_equal((failed.mod, failed.seq), (SYSTEM, UNEXPECTED))
    data = b"".join(b"%d," % (number % 1000) for number in range(26_000))
    reply = await client.request(Packet(2, 0, data=data))
    assert_equal((reply.obj, reply.data), (int(user), data))


async def replayed(stage: Stage, way: ListenerSpec) -> None:
    """An index that comes again ends the connection."""
    client = await player(stage, way, stage.unique_name())
    await client.request(Packet(2, 0, data=b"once"))
    client.index -= 1
    await client.send(Packet(2, 0, data=b"once"))
    await _expect_disconnect(client)


async def kicked(stage: Stage, way: ListenerSpec) -> None:
    """A user who is kicked gets the logout 4."""
    user = stage.unique_name()
    client = await player(stage, way, user)
    await stage.http(with_cable.BACK_END, f"/kickUser?uid={user}")
    last = await client.receive()
    assert_equal((last.mod, last.seq, list(fields_of(last.data)[0].values())), (SYSTEM, LOGOUT, [4]))


async def raw(stage: Stage, way: ListenerSpec) -> None:
    """Packs as they are, up to 16 384 bytes; one from a client of Cable."""
    client = Fabrica(await _pipe(stage, way))
    user = stage.unique_name()
    for sent, expected in ((user.encode(), b"auth success"), (bytes(PACK_BYTES_MAX), bytes(PACK_BYTES_MAX))):
        await client.send_pack(sent)
        assert_equal(await client.receive_pack(), expected)
    sender = await with_cable.member(stage, with_cable.TCP)
    await sender.send(cable.Packet(cable.MESSAGE, (0,), {cable.USER: user}, b"hi"))
    assert_equal(await client.receive_pack(), b"hi")


async def foreign_page(stage: Stage, way: ListenerSpec) -> None:
    """A page of another site is refused."""
    for origin in ("http://other.example", "null"):
        outcome = await failure(stage.pipe(way, path="/ws", origin=origin))
        assert isinstance(outcome, InvalidStatus) and outcome.response.status_code == 403, (origin, outcome)


ROWS: Final = [
    *rows([*FABRICA, *JANUS, PLAIN], requests, pushes, meets_others),
    *rows(ENDING, too_long, refused),
    *rows([*JANUS, PLAIN], system, kicked),
    *rows([way for way in ENDING if way in JANUS], replayed),
    *rows([way for way in FABRICA if way.transport == "WebSocket"], foreign_page),
    *rows([RAW], raw),
]
