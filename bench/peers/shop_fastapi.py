"""The shop of ``shop_relay`` as a WebSocket endpoint of FastAPI.

FastAPI has no protocol for calls or subscriptions, so the endpoint exchanges the same JSON objects as relay.
"""

from collections import defaultdict

from fastapi import FastAPI, WebSocket
from pydantic import BaseModel
from shop_models import Bill, Cart


class Frame(BaseModel):
    kind: str
    seq: int = 0
    name: str
    body: Cart | None = None


class Reply(BaseModel):
    kind: str
    seq: int
    body: Bill | None


app = FastAPI()
rooms: defaultdict[str, set[WebSocket]] = defaultdict(set)


async def bill(cart: Cart) -> Bill:
    return Bill(t=cart.t, total=sum(item.price for item in cart.items))


async def share(cart: Cart) -> None:
    event = Frame(kind="event", name="room.0", body=cart).model_dump_json()
    for subscriber in tuple(rooms["room.0"]):
        await subscriber.send_text(event)


HANDLERS = {"shop.bill": bill, "shop.share": share}


@app.websocket("/ws")
async def run_session(websocket: WebSocket) -> None:
    await websocket.accept()
    await websocket.receive_text()
    await websocket.send_text('{"kind":"welcome"}')
    try:
        async for text in websocket.iter_text():
            frame = Frame.model_validate_json(text)
            if frame.kind == "subscribe":
                rooms[frame.name].add(websocket)
                result = None
            else:
                result = await HANDLERS[frame.name](frame.body)
            await websocket.send_text(Reply(kind="reply", seq=frame.seq, body=result).model_dump_json())
    finally:
        for subscribers in rooms.values():
            subscribers.discard(websocket)
