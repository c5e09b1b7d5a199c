"""The call of ``shop_relay`` as a FastAPI user would write it: on asyncio, with the models of ``shop_fastapi``."""

from shop_models import Bill, Cart

from relay.app import Context, use_asyncio


class Shop:
    async def bill(self, ctx: Context, cart: Cart) -> Bill:
        return Bill(t=cart.t, total=sum(item.price for item in cart.items))


@use_asyncio
class OnAsyncio:
    name = "shop"

    def routes(self) -> list[object]:
        return [Shop()]
