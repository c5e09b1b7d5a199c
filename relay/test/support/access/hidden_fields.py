"""A plugin whose results have a field that their annotations hide, except for that of ``declared``."""

import pydantic

HIDDEN = "the hash of a password"
ROW = {"name": "ann", "hash": HIDDEN}


class User(pydantic.BaseModel):
    name: str


@pydantic.dataclasses.dataclass
class Card:
    number: str

    @pydantic.field_serializer("number")
    def mask(self, number):
        return "****"


class Users:
    def declared(self) -> dict[str, str]:
        return ROW

    def model(self) -> User:
        return ROW

    def plain(self) -> list[str]:
        return [ROW]

    def card(self):
        return Card(HIDDEN)


class Plugin:
    name = "users"

    def routes(self):
        return [Users()]
