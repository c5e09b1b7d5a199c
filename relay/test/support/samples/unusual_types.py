"""Types that a handler accepts and ``generated_types`` lacks. They are hard for examples or for generators."""

import dataclasses
import datetime
import decimal
import enum
import ipaddress
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar

import attrs
import msgspec
import pydantic
from msgspec import Meta
from pydantic import BaseModel, Field

T = TypeVar("T")


class Level(enum.IntEnum):
    LOW = 1
    HIGH = 2


class Theme(BaseModel, frozen=True):
    level: Level = Level.LOW


class Profile(msgspec.Struct):
    theme: Theme = Theme()
    level: Level | msgspec.UnsetType = msgspec.UNSET


class Start(msgspec.Struct, tag=1):
    at: datetime.datetime


class Stop(msgspec.Struct, tag=2):
    at: datetime.time


class Compact(msgspec.Struct, array_like=True, tag=True):
    name: str
    count: int = 0


class Place(NamedTuple):
    x: float
    y: float = 0


@attrs.define
class Label:
    words: list[str] = attrs.Factory(list)


@dataclasses.dataclass
class Page(Generic[T]):
    items: list[T]


class Number(BaseModel):
    version: Literal[1]


class Sum(BaseModel):
    version: Literal[2]
    left: "Annotated[Sum | Number, Field(discriminator='version')]"


class Host(BaseModel):
    address: ipaddress.IPv4Address
    network: ipaddress.IPv6Network
    id: pydantic.UUID1
    database: pydantic.PostgresDsn
    socket: pydantic.WebsocketUrl
    key: pydantic.Base64Str
    ports: pydantic.Json[list[int]]
    extra: pydantic.JsonValue


UNUSUAL_TYPES = [
    Profile,
    Start | Stop | None,
    Compact,
    Place,
    Label,
    Page[int],
    Page[Theme],
    Sum,
    Host,
    list,
    tuple[int, str],
    dict[Level, list[Any]],
    datetime.timedelta,
    Annotated[datetime.datetime, Meta(tz=False)],
    Annotated[datetime.time, Meta(tz=True)],
    Annotated[datetime.time, Meta(tz=False)],
    Annotated[datetime.date, Field(lt=datetime.date(2010, 1, 1))],
    pydantic.NaiveDatetime,
    pydantic.PastDate,
    Annotated[int, Meta(multiple_of=5, gt=5)],
    Annotated[int, Field(lt=-3)],
    Annotated[float, Field(gt=0, lt=0.5)],
    Annotated[decimal.Decimal, Field(gt=10, max_digits=4, decimal_places=2)],
    Annotated[str, Meta(min_length=200)],
    Annotated[str, Meta(pattern=r"^[A-Z]{3}-\d{2,4}(?:/(north|south))+$")],
    Annotated[str, Field(pattern=r"^\+?[^a-z\s]+\.$", min_length=8)],
    Annotated[set[int], Meta(min_length=3)],
    Annotated[set[str], Field(min_length=2)],
    Annotated[list[int], Meta(min_length=16)],
    Annotated[dict[int, str], Meta(min_length=2)],
    Annotated[dict[Annotated[str, Field(pattern="^x-")], int], Field(min_length=1)],
    list[Annotated[bytes, Meta(min_length=16, max_length=16)]],
    list[Annotated[bytes, Field(min_length=5, max_length=5)]],
]
