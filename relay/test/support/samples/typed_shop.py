"""A plugin whose handlers have every kind of signature, for the tests of the OpenAPI description."""

import dataclasses
import datetime
import enum
from collections.abc import AsyncIterator
from typing import Annotated, Any, Literal

import msgspec
import pydantic

from relay.app import Context, alias, push, route, unknown

SECRET = "hunter2-sesame"


class Size(enum.Enum):
    SMALL = "small"
    LARGE = "large"


class Order(pydantic.BaseModel):
    item: str = pydantic.Field(alias="itemName", examples=["tea"])
    count: int = pydantic.Field(1, gt=0)
    coupon: str = SECRET


class Receipt(msgspec.Struct):
    order: Order
    cents: int = 0


class Category(msgspec.Struct, omit_defaults=True):
    name: Annotated[str, msgspec.Meta(min_length=6)]
    default: str = SECRET
    children: "list[Category]" = []
    parent: "Category | None" = None


@dataclasses.dataclass
class Address:
    city: Literal["Oslo", "Rome"]
    door_code: str = SECRET


@pydantic.dataclasses.dataclass
class Parcel:
    weight: Annotated[float, pydantic.Field(gt=0, lt=1, alias="weightKg")]
    seal: str = SECRET


OtherOrder = msgspec.defstruct("Order", [("number", int)])


@route("shop")
class Counter:
    def place(self, ctx: Context, order: Order) -> Receipt:
        """Place an order.

        It is paid on delivery.
        """
        return Receipt(order, 250 * order.count)

    @alias("old.hello")
    def greet(self, name: str, loud: bool = False, token: str = SECRET) -> str:
        return f"Hello, {name}"

    def motto(self) -> str:
        return "Tea first"

    async def page(self, size: int = 20) -> list[int]:
        return [size]

    def deliver(self, to: Address, size: Size, on: datetime.date, at: tuple[int, int]) -> None:
        pass

    def weigh(self, parcel: Parcel) -> Parcel:
        return parcel

    def file(self, category: Category) -> Category | OtherOrder:
        return category

    def cancel(self, order: OtherOrder) -> dict[str, Any]:
        return {"cancelled": order.number}

    def reverse(self, data: bytes) -> bytes:
        return data[::-1]

    def untyped(self, value):
        return value

    async def watch(self, item: str) -> AsyncIterator[int]:
        yield 1

    @push
    def note(self, text: str):
        pass

    @unknown
    def other(self):
        pass


class Shop:
    name = "shop"

    def routes(self):
        return [Counter()]
