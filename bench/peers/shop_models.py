"""The pydantic models that the shops share. ``Cart`` is the body that ``bench/load`` sends."""

from pydantic import BaseModel


class Item(BaseModel):
    id: int
    name: str
    price: float
    tags: list[str]
    sold: bool


class Cart(BaseModel):
    t: str
    items: list[Item]
    note: str


class Bill(BaseModel):
    t: str
    total: float
