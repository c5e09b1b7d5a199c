"""The shop of ``shop_relay`` on python-socketio. Subscriptions use the events of ``socketio_server.js``."""

from typing import Any

import socketio
from shop_models import Bill, Cart

sio = socketio.AsyncServer(async_mode="asgi")
app = socketio.ASGIApp(sio)


@sio.on("s")
async def subscribe(sid: str, room: str) -> None:
    await sio.enter_room(sid, room)
    await sio.emit("k", to=sid)


@sio.on("shop.bill")
async def bill(sid: str, fields: dict[str, Any]) -> dict[str, Any]:
    cart = Cart.model_validate(fields)
    return Bill(t=cart.t, total=sum(item.price for item in cart.items)).model_dump()


@sio.on("shop.share")
async def share(sid: str, fields: dict[str, Any]) -> None:
    await sio.emit("m", Cart.model_validate(fields).model_dump(), to="room.0")
