"""Compares the answers and deliveries that clients get with the model.

After every step, it publishes to all channels. Each client must get what the model says, and must never get anything
else. Every publication has its own text, so a delivery that arrives late is still judged correctly, and no step has to
wait for something not to happen.
"""

import contextlib
import itertools
import sys
from collections import Counter
from dataclasses import dataclass, field

from hypothesis import Phase, Verbosity, settings
from hypothesis import seed as with_seed
from hypothesis.errors import Flaky, HypothesisException
from hypothesis.stateful import RuleBasedStateMachine, invariant, run_state_machine_as_test

from relay.test.support.access.clients import (
    Client,
    Delivery,
    MajulaClient,
    MqttClient,
)
from relay.test.support.access.model import CHANNELS, Session
from relay.test.support.access.nodes import Nodes
from relay.test.support.polling import TIMEOUT_S, WaitTimeout, wait_until
from relay.test.support.strategies import runs

ACTORS_MAX = 6
BATCH_SIZE = 10
"""After this many examples, Hypothesis mostly varies earlier ones, which would leave some rules almost untried."""
serial_numbers = itertools.count(1)


class Disagreement(AssertionError):
    """The nodes and the model disagree. The arguments are the kind of disagreement, and the steps that led to it."""

    def __str__(self):
        return "\n".join(self.args)


@dataclass
class Search:
    """What the examples of a search share.

    Attributes:
        patience_s: How long to wait for something that must happen.
        counts: How often each question was asked, by its answer.
        findings: If this is a dictionary, it collects the shortest disagreement of each kind, and the search goes on.
        first_error: What ended the first example that failed.
    """

    nodes: Nodes
    patience_s: float = TIMEOUT_S
    counts: Counter = field(default_factory=Counter)
    findings: dict | None = None
    first_error: Exception | None = None


@dataclass(eq=False)
class Actor:
    """A client, and its session in the model.

    Attributes:
        allowed: The deliveries that it was entitled to when they were sent.
        queued: The same for an MQTT client that was offline. Its next login decides about them.
    """

    client: Client
    session: Session | None = None
    is_connected: bool = True
    allowed: set = field(default_factory=set)
    queued: set = field(default_factory=set)
    received: set = field(default_factory=set)


class Comparison(RuleBasedStateMachine):
    """The state machine without its rules. The first of those sets ``model``."""

    channels = CHANNELS

    def __init__(self, search):
        super().__init__()
        self.search = search
        self.nodes = search.nodes
        self.actors = []
        self.model = None
        self.trace = []

    def teardown(self):
        error = sys.exception()
        if isinstance(error, Exception) and not isinstance(error, HypothesisException):
            self.search.first_error = self.search.first_error or error
        if self.trace:
            self.nodes.end_sessions()
        for actor in self.actors:
            actor.client.disconnect()

    # Comparing

    def note(self, actor, text):
        self.trace.append((actor, text))

    def fail(self, actor, kind):
        steps = [f"  {text}" for subject, text in self.trace if subject in (actor, None)]
        raise Disagreement(f"{type(actor.client).__name__}: {kind}", *steps)

    def compare(self, actor, question, subject, expected, actual):
        answer = "allowed" if actual else "refused"
        self.note(actor, f"{question} {subject}: {answer}")
        self.search.counts[question, answer] += 1
        if expected != actual:
            self.fail(actor, f"{question} was wrongly {answer}")

    @contextlib.contextmanager
    def acting(self, actor):
        """Run an actor's part of a step. If the search collects disagreements, one ends only this actor."""
        try:
            try:
                yield actor
            except EOFError as error:
                self.note(actor, f"closed with {error}")
                self.fail(actor, "the session was wrongly closed")
        except Disagreement as disagreement:
            self._collect(disagreement)
            self.remove(actor)

    def report(self, kind, detail):
        """Report a disagreement that concerns no particular actor."""
        steps = [f"  {text}" for subject, text in self.trace if subject is None]
        self._collect(Disagreement(kind, *steps, f"  {detail}"))

    def _collect(self, disagreement):
        findings = self.search.findings
        if findings is None:
            raise disagreement
        kind = disagreement.args[0]
        findings[kind] = min(disagreement, findings.get(kind, disagreement), key=lambda each: len(each.args))

    def may_get(self, actor, delivery):
        if delivery.kind == "join":
            return self.model.sees_joins(actor.session, delivery.channel)
        return self.model.receives(actor.session, delivery.channel)

    def announce(self, realm, kind, channels, text):
        """Record who is entitled to the deliveries that are about to be sent."""
        deliveries = [Delivery(kind, channel, text) for channel in channels]
        for actor in self.actors:
            if actor.session.realm == realm:
                is_stored = isinstance(actor.client, MqttClient) and not actor.is_connected
                entitlements = actor.queued if is_stored else actor.allowed
                entitlements.update(delivery for delivery in deliveries if self.may_get(actor, delivery))

    def release_queued(self, actor):
        """Allow those of a stored session's queued messages that its new login may read."""
        for delivery in actor.queued:
            if self.model.keeps_queued(actor.session, delivery.channel):
                actor.allowed.add(delivery)
        actor.queued.clear()

    def check_deliveries(self, actor):
        actor.client.flush()
        while actor.client.deliveries:
            delivery = actor.client.deliveries.pop(0)
            if delivery.kind == "join" and not delivery.text.startswith("visitor"):
                continue  # Other members' names are not unique, so a late event could not be dated.
            actor.received.add(delivery)
            self.search.counts[delivery.kind, "delivered"] += 1
            is_own_realm = actor.session.realm in delivery.text
            if delivery not in actor.allowed and not (is_own_realm and self.may_get(actor, delivery)):
                self.note(actor, f"received {delivery}")
                self.fail(actor, f"a {delivery.kind} was wrongly delivered")

    def await_messages(self, actor, text):
        """Wait until the actor has the message ``text`` from every channel that it reads."""
        due = {Delivery("message", channel, text) for channel in self.channels} & actor.allowed

        def has_all():
            self.check_deliveries(actor)
            return due <= actor.received

        try:
            wait_until(has_all, timeout_s=self.search.patience_s, interval_s=0.002)
        except WaitTimeout:
            self.note(actor, f"did not receive {sorted(due - actor.received)}")
            self.fail(actor, "a message was wrongly withheld")

    def await_close(self, actor):
        with self.acting(actor):
            try:
                while True:
                    actor.client.receive(self.search.patience_s)
            except EOFError:
                self.search.counts["session", "closed"] += 1
                self.remove(actor)
            except TimeoutError:
                self.fail(actor, "the session wrongly stayed open")

    @invariant()
    def clients_get_exactly_what_they_may_read(self):
        self.search.counts["step", "taken"] += 1
        for actor in list(self.actors):
            self.model.check_again(actor.session)
            if isinstance(actor.client, MajulaClient) and not actor.session.subscriptions:
                actor.session.is_open = False  # Its stream ends with its only subscription.
            if actor.is_connected and not actor.session.is_open:
                self.await_close(actor)
        self.probe()

    def probe(self):
        """Publish to every channel, and check what each client gets."""
        for realm in sorted({actor.session.realm for actor in self.actors}):
            text = f"probe-{realm}-{next(serial_numbers)}"
            self.announce(realm, "message", self.channels, text)
            response = self.nodes.operate("broadcast", realm, channels=self.channels, body={"text": text})
            assert not response.get("missed"), response
            self.await_everybody(text)

    def await_everybody(self, text):
        for actor in self.connected():
            with self.acting(actor):
                self.await_messages(actor, text)

    # Actors

    def connected(self, request="flush"):
        return [actor for actor in self.actors if actor.is_connected and hasattr(actor.client, request)]

    def add(self, protocol):
        if len(self.actors) == ACTORS_MAX:
            self.remove(self.actors[0])
        self.actors.append(Actor(protocol(f"client-{next(serial_numbers)}")))
        return self.acting(self.actors[-1])

    def remove(self, actor):
        actor.client.disconnect()
        self.actors.remove(actor)


def run(machine, search, *arguments, seed, examples, steps, shrink=False):
    """Try ``examples`` sequences of up to ``steps`` steps each. The machine also gets ``arguments``."""
    for first in range(0, examples, BATCH_SIZE):
        options = settings(
            runs(min(BATCH_SIZE, examples - first)),
            stateful_step_count=steps,
            phases=[Phase.generate, Phase.shrink] if shrink else [Phase.generate],
            database=None,
            report_multiple_bugs=False,
            verbosity=Verbosity.quiet,
        )
        factory = with_seed(" ".join(map(str, (seed, *arguments, first))))(lambda: machine(search, *arguments))
        try:
            run_state_machine_as_test(factory, settings=options)
        except Flaky as flaky:
            # A race does not repeat itself, and Hypothesis would then report only that.
            raise search.first_error or flaky from None
