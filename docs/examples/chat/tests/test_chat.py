"""Tests the back end and the worker against a real relay node."""

import asyncio
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient

from app import worker
from app.api import app
from app.realtime import get_relay
from relay.client import connect
from relay.errors import Denied

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture
def post(relay_server, monkeypatch):
    """Return a function that sends a request to the back end as a user."""
    monkeypatch.setitem(app.dependency_overrides, get_relay, lambda: relay_server.async_backend)
    http = TestClient(app)
    return lambda user, path, body=None: http.post(f"/api/{path}", json=body, headers={"X-Demo-User": user})


def draft(text):
    return {"id": str(uuid4()), "text": text}


async def test_members_receive_messages(relay_server, post):
    async with await connect(relay_server.url, token=post("bob", "token").json()) as bob:
        room = await bob.subscribe("room.design", token=post("bob", "rooms/design/token").json())
        post("ann", "rooms/design/messages", draft("Hello"))
        event = await asyncio.wait_for(anext(room), 10)
        assert (event.value["author"], event.value["text"]) == ("ann", "Hello")


async def test_rooms_are_private(relay_server, post):
    assert post("bob", "rooms/payroll/token").status_code == 403
    assert post("bob", "rooms/payroll/messages", draft("Hello")).status_code == 403
    async with await connect(relay_server.url, token=post("bob", "token").json()) as bob:
        with pytest.raises(Denied):
            await bob.history("room.payroll")
        with pytest.raises(Denied):
            await bob.subscribe("room.payroll", token=post("ann", "rooms/payroll/token").json())


async def test_members_cannot_bypass_the_back_end(relay_server, post):
    async with await connect(relay_server.url, token=post("bob", "token").json()) as bob:
        await bob.subscribe("room.general", token=post("bob", "rooms/general/token").json())
        with pytest.raises(Denied):
            await bob.publish("room.general", {"author": "ann", "text": "Bob gets a raise"})


def test_a_retried_message_is_stored_once(post):
    message = draft("Once")
    first, second = (post("ann", "rooms/general/messages", message).json() for _ in range(2))
    assert first["offset"] == second["offset"]


async def test_only_members_are_notified(relay_server, post):
    post("ann", "rooms/payroll/messages", draft("@bob must not see this"))
    post("ann", "rooms/design/messages", draft("@bob please review"))
    working = asyncio.create_task(worker.work(relay_server.url, relay_server.async_backend))
    try:
        async with await connect(relay_server.url, token=post("bob", "token").json()) as bob:
            first = await asyncio.wait_for(anext(aiter(bob.consume("$inbox"))), 10)
            assert first.value["text"] == "@bob please review"
    finally:
        working.cancel()
        await asyncio.wait([working])
