"""The site of ``relay new`` as a WebSocket endpoint of FastAPI, which exchanges the same JSON objects as relay.

It checks a token and keeps the lobby's history, but has no permissions, budgets or deadlines.
"""

import os
from collections import defaultdict, deque
from typing import Annotated

import jwt
from fastapi import FastAPI, WebSocket
from pydantic import BaseModel, Field


class Request(BaseModel):
    kind: str
    seq: int = 0
    name: str
    text: str = ""


class Message(BaseModel):
    author: str
    text: Annotated[str, Field(min_length=1, max_length=500)]


class Response(BaseModel):
    kind: str
    seq: int = 0
    name: str = ""
    body: Message | str | None = None


app = FastAPI()
channels: defaultdict[str, set[WebSocket]] = defaultdict(set)
history: deque[str] = deque(maxlen=100)


async def publish(channel: str, body: Message | str) -> None:
    event = Response(kind="event", name=channel, body=body).model_dump_json()
    history.append(event)
    for subscriber in tuple(channels[channel]):
        await subscriber.send_text(event)


@app.websocket("/ws")
async def run_session(websocket: WebSocket) -> None:
    await websocket.accept()
    hello = await websocket.receive_json()
    user = jwt.decode(hello["body"]["token"], jwt.Key.load(os.environ["SITE_SECRET"], "HS256"))["sub"]
    await websocket.send_text('{"kind":"welcome"}')
    try:
        async for text in websocket.iter_text():
            request = Request.model_validate_json(text)
            result = None
            if request.kind == "subscribe":
                channels[request.name].add(websocket)
            elif request.kind == "publish":
                await publish(request.name, request.text)
            else:
                result = Message(author=user, text=request.text)
                await publish("chat", result)
            if request.seq:
                await websocket.send_text(Response(kind="reply", seq=request.seq, body=result).model_dump_json())
    finally:
        for subscribers in channels.values():
            subscribers.discard(websocket)
