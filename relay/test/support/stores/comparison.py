"""The base of the classes that take a step in one store and in its model, and compare the answers."""

from typing import Any, NamedTuple

from relay.test.support.stores.client import Refused
from relay.test.support.stores.model import KEY_TICKS

ARRIVAL_S = 1.0
"""How long an event or a job may take to arrive, in simulated time."""


class Disagreement(AssertionError):
    """A store has given another answer to ``question`` than the model."""

    def __init__(self, question, details):
        super().__init__(f"{question}: {details}")
        self.question = question


def compare(question, expected, actual):
    if actual != expected:
        raise Disagreement(question, f"expected {expected!r}, got {actual!r}")


def answer_of(request):
    """Return the result of ``request()``, or the name of the error with which it is refused."""
    try:
        return request()
    except Refused as error:
        return error.name


def pick(items, number):
    """Return one of ``items``, or None if there is none. Small numbers choose recent ones."""
    return items[-1 - number % len(items)] if items else None


class Sent(NamedTuple):
    """A request with an idempotency key, and its result."""

    at: int
    request: Any
    result: Any


class Comparison:
    """One subject, such as the jobs, in one store. ``tag`` makes the names of an example unique.

    Each store has a model of its own, because the manual leaves some choices to it, such as the order of retries.
    """

    def __init__(self, sessions, clock, tag):
        self.sessions = sessions
        self.clock = clock
        self.tag = tag
        self.now = 0
        self.sent = []

    def writer(self, elsewhere):
        return self.sessions.other_writer if elsewhere else self.sessions.writer

    def pick_repeatable(self, number):
        """Return a request whose idempotency key must still be known, or None."""
        return pick([sent for sent in self.sent if self.now < sent.at + KEY_TICKS], number)

    def prepare_for_tick(self):
        """Leave the store in a state in which the model can tell what the passing time does."""

    def pass_tick(self):
        self.now += 1

    def check(self):
        """Compare what the latest step may have changed."""

    def close(self):
        """Clean up, so that the example does not affect the next one."""
