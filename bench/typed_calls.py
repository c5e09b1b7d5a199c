"""Measures the processor time of a call to a typed handler, from its body to its encoded reply, without a network.

    bin/compile bench/typed_calls.py [--beside OTHER_PYTHON]

Each interpreter runs in a process of its own, and they take turns. A figure is the best of all rounds, in microseconds.
"""

import argparse
import subprocess
import sys
import time
import timeit
from contextlib import ExitStack

import msgspec
from pydantic import BaseModel
from twisted.internet.task import Clock

from relay.app import Application, route
from relay.config import Handlers
from relay.core.metrics import Metrics
from relay.test.support.fakes_app import FakeNode, FakeSession
from relay.wire import kinds
from relay.wire.message import Message

ROUNDS = 300
CALLS = 200
BODY = b'{"name": "ann", "age": 30}'


class Person(msgspec.Struct):
    name: str
    age: int


class StoredPerson(Person):
    password: str


class User(BaseModel):
    name: str
    age: int


class Team(msgspec.Struct):
    members: list[Person]


class Account(msgspec.Struct):
    owner: User


@route("")
class Cases:
    def untyped(self, value):
        return value

    def struct(self, person: Person) -> Person:
        return person

    def nested_structs(self, person: Person) -> Team:
        return Team([person, person])

    def model(self, user: User) -> User:
        return user

    def model_in_struct(self, user: User) -> Account:
        return Account(user)

    def dictionary_for_model(self, user: User) -> User:
        return {"name": user.name, "age": user.age}

    def hundred_structs(self, person: Person) -> list[Person]:
        return [person] * 100

    def subclass_of_struct(self, person: Person) -> Person:
        return StoredPerson(person.name, person.age, "secret")


class Discarder:
    def reply(self, body: bytes, codec: int, more: bool = False) -> None:
        pass

    def fail(self, error: Exception) -> None:
        raise error


def measure_on_request() -> None:
    """Print the time of one call for each line of the input, which names the case."""
    application = Application(FakeNode(), Handlers(), Clock(), Metrics())
    application.add(Cases())
    providers = application.providers()

    for line in sys.stdin:
        case = line.strip()
        arguments = (FakeSession(), Message(kinds.PULL, case, BODY, kinds.JSON), Discarder())
        names = {"pull": providers[case].pull, "arguments": arguments}
        seconds = timeit.timeit("pull(*arguments)", timer=time.process_time, number=CALLS, globals=names)
        print(seconds / CALLS * 1e6, flush=True)


def compare(interpreters: list[str]) -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        children = [
            stack.enter_context(subprocess.Popen([each, __file__, "--child"], **pipes)) for each in interpreters
        ]
        for case in (name for name in vars(Cases) if not name.startswith("_")):
            rounds = [[ask(child, case) for child in children] for _ in range(ROUNDS)]
            print(f"{case:22}", *(f"{min(times):7.2f}" for times in zip(*rounds, strict=True)))


def ask(child: subprocess.Popen, case: str) -> float:
    print(case, file=child.stdin, flush=True)
    return float(child.stdout.readline())


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--beside", action="append", default=[], help="the interpreter of another revision")
    parser.add_argument("--child", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.child:
        measure_on_request()
    else:
        compare([sys.executable, *options.beside])
