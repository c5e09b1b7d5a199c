"""A plain result loses the keys that its models do not declare, and is not changed in any other way."""

import dataclasses
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, RootModel, computed_field, field_validator
from twisted.trial.unittest import SynchronousTestCase

from relay.app.declared_fields import without_undeclared_fields

ROW = {"name": "ann", "password": "secret"}
PUBLIC = {"name": "ann"}


class User(BaseModel):
    name: str


class Team(BaseModel):
    members: list[User]
    lead: User | None = None
    token: str = Field("", exclude=True)


class Price(BaseModel):
    cents: int = Field(alias="amount")

    @field_validator("cents")
    @classmethod
    def from_euros(cls, euros):
        return 100 * euros

    @computed_field
    def is_free(self) -> bool:
        return not self.cents


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")


@dataclasses.dataclass
class Account:
    name: str
    password: str


class DeclaredFieldTests(SynchronousTestCase):
    def test_keys_are_removed_in_any_container(self):
        for annotation, value, expected in (
            (Annotated[User, "a note"] | None, ROW, PUBLIC),
            (list[User], [ROW], [PUBLIC]),
            (tuple[User, ...], (ROW,), [PUBLIC]),
            (dict[str, User], {"a": ROW}, {"a": PUBLIC}),
            (RootModel[list[User]], [ROW], [PUBLIC]),
            (Team, {"members": [ROW], "lead": ROW, "token": "secret"}, {"members": [PUBLIC], "lead": PUBLIC}),
        ):
            self.assertEqual(without_undeclared_fields(value, annotation), expected, annotation)

    def test_fields_of_a_dataclass_are_removed(self):
        self.assertEqual(without_undeclared_fields(Account(**ROW), User), PUBLIC)

    def test_dumped_model_is_not_validated_again(self):
        for by_alias in (False, True):
            dumped = Price(amount=5).model_dump(by_alias=by_alias)
            self.assertEqual(without_undeclared_fields(dumped, Price), dumped)

    def test_union_of_models_keeps_the_fields_of_each(self):
        value = {"name": "ann", "cents": 5}
        self.assertEqual(without_undeclared_fields(value | ROW, User | Price), value)

    def test_type_that_allows_any_key_keeps_them(self):
        for annotation in (Open, User | dict, User | dict[str, Any]):
            self.assertEqual(without_undeclared_fields(ROW, annotation), ROW, annotation)
