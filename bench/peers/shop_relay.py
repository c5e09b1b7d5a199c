"""A shop with two typed handlers, as a relay plugin. ``shop_fastapi`` and ``shop_socketio`` do the same work."""

from msgspec import Struct

from relay.app import Context, use_asyncio


class Item(Struct):
    id: int
    name: str
    price: float
    tags: list[str]
    sold: bool


class Cart(Struct):
    t: str
    items: list[Item]
    note: str


class Bill(Struct):
    t: str
    total: float


class Shop:
    async def bill(self, ctx: Context, cart: Cart) -> Bill:
        return Bill(t=cart.t, total=sum(item.price for item in cart.items))

    async def share(self, ctx: Context, cart: Cart) -> None:
        await ctx.publish("room.0", cart)


class OnTwisted:
    name = "shop"

    def routes(self) -> list[object]:
        return [Shop()]


@use_asyncio
class OnAsyncio(OnTwisted):
    pass
