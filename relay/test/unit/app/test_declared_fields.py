"""Tests for finding the keys of a plain result that its models do not declare."""

import dataclasses
from typing import Annotated, Any

from pydantic import BaseModel, ConfigDict, Field, RootModel, computed_field, field_validator
from twisted.trial.unittest import SynchronousTestCase

from relay.app.declared_fields import undeclared_keys

ROW = {"name": "ann", "password": "secret"}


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
    def test_keys_are_found_in_any_container(self):
        for annotation, value in (
            (Annotated[User, "a note"] | None, ROW),
            (list[User], [ROW]),
            (tuple[User, ...], (ROW,)),
            (dict[str, User], {"a": ROW}),
            (RootModel[list[User]], [ROW]),
        ):
            self.assertEqual(list(undeclared_keys(value, annotation)), ["password"], annotation)

    def test_nested_and_excluded_keys_are_found(self):
        team = {"members": [ROW], "lead": ROW, "token": "secret"}
        self.assertEqual(list(undeclared_keys(team, Team)), ["password", "password", "token"])

    def test_fields_of_a_dataclass_are_found(self):
        self.assertEqual(list(undeclared_keys(Account(**ROW), User)), ["password"])

    def test_dumped_model_has_none(self):
        for by_alias in (False, True):
            dumped = Price(amount=5).model_dump(by_alias=by_alias)
            self.assertEqual(list(undeclared_keys(dumped, Price)), [])

    def test_union_of_models_declares_the_fields_of_each(self):
        self.assertEqual(list(undeclared_keys({"cents": 5} | ROW, User | Price)), ["password"])

    def test_type_that_allows_any_key_has_none(self):
        for annotation in (Open, User | dict, User | dict[str, Any]):
            self.assertEqual(list(undeclared_keys(ROW, annotation)), [], annotation)
