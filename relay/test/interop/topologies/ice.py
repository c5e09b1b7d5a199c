"""The behaviours of STUN and TURN when a client's session and its datagrams reach different processes."""

import asyncio
import os
import socket

from relay.bench.turn import TurnClient
from relay.errors import Unavailable
from relay.nat.ice import stun
from relay.test.interop.topologies.behaviour import TIMEOUT_S, assert_equal, behaviour, fails_with
from relay.test.interop.topologies.endpoints import HOST, new_user
from relay.test.support.polling import until


def stun_address(endpoint):
    (listener,) = (listener for listener in endpoint.node.config["listeners"] if listener["name"] == "stun")
    return HOST, int(listener["address"].rpartition(":")[2])


async def can_allocate(endpoint, login):
    client = TurnClient(stun_address(endpoint), login["username"], login["credential"])
    endpoint.cleanup.callback(client.socket.close)
    return not await fails_with(Unavailable, asyncio.to_thread(client.join, client.socket.getsockname()))


@behaviour("messages and calls")
async def turn_credentials_are_valid_anywhere_until_revoked(fleet):
    user = new_user()
    client = await fleet.a.client(user, claims={"jti": user})
    login = (await client.call("$turn.credentials")).value
    await until(lambda: can_allocate(fleet.b, login), "an allocation", timeout_s=TIMEOUT_S, interval_s=0.5)
    for endpoint in fleet.endpoints:
        assert_equal([row["user"] for row in (await endpoint.api("turn.list", search=user))["allocations"]], [user])

    async def has_no_allocations():
        return not (await asyncio.to_thread(fleet.b.node.metrics))["relay_turn_allocations"]

    await fleet.c.api("token.revoke", token=user)
    await until(has_no_allocations, "the allocation to end", timeout_s=TIMEOUT_S, interval_s=0.5)
    assert not await can_allocate(fleet.b, login)


@behaviour("messages and calls")
async def address_proof_is_verified_anywhere(fleet):
    transaction = os.urandom(stun.TRANSACTION_BYTES)
    request = stun.StunMessage(stun.BINDING, stun.REQUEST, transaction, {stun.ADDRESS_PROOF: b"call"})
    with socket.socket(type=socket.SOCK_DGRAM) as sock:
        sock.settimeout(TIMEOUT_S)
        sock.sendto(stun.encode(request), stun_address(fleet.a))
        response = stun.decode(await asyncio.to_thread(sock.recv, stun.MESSAGE_BYTES_MAX))

    client = await fleet.b.client()
    claim = {"call": "call", "proof": response.attributes[stun.ADDRESS_PROOF]}
    assert (await client.call("$direct.verify", {**claim, "host": HOST})).value is True
    assert (await client.call("$direct.verify", {**claim, "host": "127.0.0.2"})).value is False
