"""The pydantic models of the shops on FastAPI and python-socketio. ``Cart`` is the body that ``bench/load`` sends."""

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
