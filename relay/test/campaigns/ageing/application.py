"""The plugin and the room class that the nodes load. The plugin uses httpx, SQLAlchemy and pydantic."""

import asyncio
import logging
import os

import httpx
import pydantic
import sqlalchemy
from sqlalchemy import orm
from zope.interface import implementer

from relay.app import run_in_thread, singleton, use_asyncio
from relay.interfaces import IRelayPlugin
from relay.rooms import Room
from relay.test.campaigns.ageing.activities import JOB_OPTIONS, run_job
from relay.test.campaigns.ageing.caches import lower_bounds, shrink_caches
from relay.test.campaigns.ageing.census import serve_censuses

log = logging.getLogger("shop")


class Race(Room):
    pattern = "race.*"
    seats = 2
    rate = 2
    hold_s = 2

    def created(self):
        self.state = {}

    def joined(self, player):
        self.state[player.id] = 0

    def input(self, player, value):
        self.state[player.id] = value

    def left(self, player, reason):
        del self.state[player.id]
        if not self.state:
            self.close()


class Row(orm.DeclarativeBase):
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class OrderRow(Row):
    __tablename__ = "orders"
    lines: orm.Mapped[list["LineRow"]] = orm.relationship(back_populates="order", cascade="all, delete")


class LineRow(Row):
    __tablename__ = "lines"
    product: orm.Mapped[str]
    order_id: orm.Mapped[int] = orm.mapped_column(sqlalchemy.ForeignKey("orders.id"))
    order: orm.Mapped[OrderRow] = orm.relationship(back_populates="lines")


class Order(pydantic.BaseModel):
    products: list[str] = pydantic.Field(min_length=1)


class Receipt(pydantic.BaseModel):
    lines: int
    catalog_bytes: int


class Shop:
    """Provides the procedures ``shop.…``."""

    def __init__(self, plugin):
        self._plugin = plugin

    async def order(self, order: Order) -> Receipt:
        response = await self._plugin.supplier.get("/catalog")
        lines = await run_in_thread(self._store_and_delete, order)
        log.info("sold %s", order.products)
        return Receipt(lines=lines, catalog_bytes=len(response.content))

    def _store_and_delete(self, order):
        with orm.Session(self._plugin.database) as session, session.begin():
            row = OrderRow(lines=[LineRow(product=product) for product in order.products])
            session.add(row)
            lines = session.scalars(sqlalchemy.select(LineRow)).all()
            session.delete(row)
        return len(lines)

    async def fail(self, name: str) -> None:
        await run_in_thread(int, name)

    async def hang(self, name: str) -> None:
        await asyncio.sleep(3600)

    async def announce(self, name: str) -> None:
        async with await self._plugin.node.connect() as client, client.lock(name):
            await client.publish(f"news.{name}", name)

    async def follow(self, handle: str):
        async for status in self._plugin.client.follow_job(handle):
            yield status


@implementer(IRelayPlugin)
@use_asyncio
class ShopPlugin:
    name = "shop"

    def __init__(self):
        lower_bounds()

    def routes(self):
        return [Shop(self)]

    async def start(self, node):
        shrink_caches()
        serve_censuses()
        self.node = node
        self.supplier = httpx.AsyncClient(base_url=os.environ["SUPPLIER_URL"], timeout=60, trust_env=False)
        self.database = sqlalchemy.create_engine("sqlite:///shop.db", pool_size=1, max_overflow=0)
        Row.metadata.create_all(self.database)
        self.client = await node.connect()

    async def stop(self):
        await self.supplier.aclose()
        self.database.dispose()

    async def session_ended(self, session, reason):
        await asyncio.sleep(0)

    @singleton
    async def consume_jobs(self):
        async with await self.node.connect() as client:
            await client.consume("jobs.plugin", run_job, **JOB_OPTIONS)
            await asyncio.Event().wait()
