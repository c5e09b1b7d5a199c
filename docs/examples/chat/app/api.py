"""The back end. It decides who may do what, and serves the front end."""

import logging
import os
from pathlib import Path
from typing import Annotated
from uuid import UUID

from fastapi import Depends, FastAPI, Header, HTTPException
from fastapi.staticfiles import StaticFiles
from pydantic import BaseModel, StringConstraints

from app import directory
from app.realtime import MENTIONS_QUEUE, get_relay
from relay.backend import AsyncBackend
from relay.errors import RelayError

app = FastAPI(title="Chat")
log = logging.getLogger(__name__)


def current_user(x_demo_user: Annotated[str, Header()] = "") -> str:
    """Return the signed-in user. This is NOT authentication: it believes the X-Demo-User header."""
    if x_demo_user not in directory.USERS:
        raise HTTPException(401, "Sign in first.")
    return x_demo_user


User = Annotated[str, Depends(current_user)]
Relay = Annotated[AsyncBackend, Depends(get_relay)]


def room_channel(room: str, user: User) -> str:
    """Return the room's channel, if the user is a member."""
    if room not in directory.rooms_of(user):
        raise HTTPException(403, "You are not a member of this room.")
    return f"room.{room}"


Channel = Annotated[str, Depends(room_channel)]


@app.get("/api/users")
def users() -> list[str]:
    return directory.USERS


@app.get("/api/me")
def me(user: User) -> dict[str, str | list[str]]:
    return {"user": user, "rooms": directory.rooms_of(user), "relayUrl": os.environ["RELAY_PUBLIC_URL"]}


@app.post("/api/token")
def connection_token(user: User, relay: Relay) -> str:
    return relay.token(user, permissions={})


@app.post("/api/rooms/{room}/token")
def room_token(user: User, channel: Channel, relay: Relay) -> str:
    return relay.subscription_token(user, channel)


class Draft(BaseModel):
    id: UUID
    text: Annotated[str, StringConstraints(strip_whitespace=True, min_length=1, max_length=2000)]


@app.post("/api/rooms/{room}/messages")
async def send_message(room: str, draft: Draft, user: User, channel: Channel, relay: Relay) -> dict[str, int]:
    key = f"{user}:{draft.id}"
    message = {"id": key, "room": room, "author": user, "text": draft.text}
    try:
        published = await relay.publish(channel, message, idempotency_key=key)
        if "@" in draft.text:
            await relay.enqueue(MENTIONS_QUEUE, message, idempotency_key=key)
    except RelayError as error:
        log.exception("cannot send a message to %s", channel)
        raise HTTPException(503, "The message may not have been sent. Try again.") from error
    return {"offset": published.offset}


# This comes last, because it matches every path.
if (dist := Path(__file__).parent.parent / "web" / "dist").exists():
    app.mount("/", StaticFiles(directory=dist, html=True))
