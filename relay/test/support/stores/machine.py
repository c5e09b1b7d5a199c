"""A Hypothesis state machine that takes each step in every store, and compares the answers with the model."""

import itertools
from collections import Counter

from hypothesis import Phase, Verbosity, settings
from hypothesis import seed as with_seed
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule, run_state_machine_as_test

from relay.test.support.stores.channels import Channels
from relay.test.support.stores.client import Refused
from relay.test.support.stores.comparison import Disagreement
from relay.test.support.stores.jobs import Jobs
from relay.test.support.stores.keys import Keys
from relay.test.support.stores.model import CHANNEL_RULES
from relay.test.support.stores.users import Users
from relay.test.support.strategies import runs

SUBJECTS = {"channels": Channels, "jobs": Jobs, "keys": Keys, "users": Users}
BATCH_SIZE = 10
"""After this many examples, Hypothesis mostly varies earlier ones, which would leave some steps almost untried."""

FLAG = st.booleans()
NUMBER = st.integers(0, 4)
LIFETIME = st.sampled_from([1, 2])
OPTIONAL_TICKS = st.sampled_from([0, 0, 0, 0, 1, 2])
CHANNEL = st.sampled_from(list(CHANNEL_RULES))
WAY_TO_PUBLISH = st.sampled_from(["frame", "frame", "publish", "batch"])
KEY_NAME = st.sampled_from("abc")
UNIQUE = "<unique>"
"""Stands for a text that no other step uses."""


def step(method, **arguments):
    """Return a strategy for a call of ``method``. An argument is a constant or a strategy."""
    strategies = {name: it if isinstance(it, st.SearchStrategy) else st.just(it) for name, it in arguments.items()}
    return st.tuples(st.just(method), st.fixed_dictionaries(strategies))


def weighted(*choices):
    """Return a strategy that draws from pairs of a weight and a strategy."""
    strategies = [strategy for weight, strategy in choices for _ in range(weight)]
    return st.sampled_from(range(len(strategies))).flatmap(strategies.__getitem__)


def publication(value, is_retained):
    return step(
        Channels.publish,
        rule=CHANNEL,
        value=value,
        is_retained=is_retained,
        ttl_ticks=OPTIONAL_TICKS,
        key=st.sampled_from([UNIQUE, UNIQUE, ""]),
        way=WAY_TO_PUBLISH,
    )


BATCH = step(
    Channels.publish_together,
    rules=st.lists(CHANNEL, min_size=1, max_size=3),
    value=UNIQUE,
    is_retained=FLAG,
    ttl_ticks=OPTIONAL_TICKS,
    number=NUMBER,
)
JOB = step(
    Jobs.enqueue,
    value=UNIQUE,
    priority=st.sampled_from([0, 1, 2]),
    ordering_key=st.sampled_from(["a", "a", "b", ""]),
    delay_ticks=OPTIONAL_TICKS,
    ttl_ticks=st.sampled_from([0, 0, 0, 0, 0, 1, 2]),
    key=st.sampled_from([UNIQUE, ""]),
    way=st.sampled_from(["frame", "enqueue", "push", "tracked", "tracked"]),
)
STEPS = {
    Channels: weighted(
        (6, publication(UNIQUE, is_retained=True)),
        (3, publication(UNIQUE, is_retained=False)),
        (2, publication(None, is_retained=True)),
        (3, BATCH),
        (5, step(Channels.repeat, number=NUMBER, way=WAY_TO_PUBLISH, elsewhere=FLAG)),
        (1, step(Channels.reuse_key, number=NUMBER)),
        (1, step(Channels.broadcast, value=UNIQUE)),
        (1, step(Channels.leave_will, rule=CHANNEL, value=UNIQUE)),
        (1, step(Channels.delete_last_value, rule=CHANNEL)),
        (1, step(Channels.purge, rule=st.sampled_from([name for name, it in CHANNEL_RULES.items() if it.history]))),
    ),
    Jobs: weighted(
        (16, JOB),
        (3, step(Jobs.enqueue_backlog, value=UNIQUE, count=12)),
        (2, step(Jobs.repeat, number=NUMBER, elsewhere=FLAG)),
        (1, step(Jobs.reuse_key, number=NUMBER)),
        (2, step(Jobs.start_worker)),
        (1, step(Jobs.stop_worker)),
        (5, step(Jobs.work, count=st.integers(1, 4), has_result=FLAG)),
        (3, step(Jobs.renew, progress=UNIQUE)),
        (1, step(Jobs.release)),
        (6, step(Jobs.fail, reason=UNIQUE, delay_ticks=LIFETIME, is_final=FLAG)),
        (4, step(Jobs.cancel, number=NUMBER, with_key=FLAG, running=FLAG)),
        (4, step(Jobs.cancel_tracked, number=NUMBER, by_operator=FLAG)),
        (2, step(Jobs.run_now, number=NUMBER)),
        (2, step(Jobs.requeue, number=NUMBER, by_operator=FLAG)),
        (2, step(Jobs.remove_dead, by_operator=FLAG)),
        (1, step(Jobs.pause, by_operator=FLAG)),
        (3, step(Jobs.resume, by_operator=FLAG)),
        (1, step(Jobs.purge, by_operator=FLAG)),
        (2, step(Jobs.purge_results)),
    ),
    Keys: weighted(
        (5, step(Keys.put, name=KEY_NAME, value=UNIQUE, lease_number=st.none() | NUMBER, only_if_absent=FLAG)),
        (1, step(Keys.delete, name=KEY_NAME | st.just(""))),
        (1, step(Keys.delete_or_create, tested=KEY_NAME, created=KEY_NAME, value=UNIQUE)),
        (2, step(Keys.repeat, number=NUMBER, elsewhere=FLAG)),
        (2, step(Keys.grant, ttl_ticks=LIFETIME)),
        (2, step(Keys.renew, number=NUMBER)),
        (1, step(Keys.revoke, number=NUMBER)),
        (2, step(Keys.campaign, candidate=UNIQUE, ttl_ticks=LIFETIME)),
        (1, step(Keys.resign, number=NUMBER)),
        (1, step(Keys.configure, text=st.sampled_from([UNIQUE, None]))),
    ),
    Users: weighted((2, step(Users.set_membership, is_member=FLAG)), (1, step(Users.revoke_token))),
}


class Search:
    """What lasts for all examples.

    Attributes:
        keep_going: Whether a disagreement ends only the comparison of that subject in that store, for one example.
        ignored: The questions on which a store may disagree.
        reports: The shortest report for each store and question on which it has disagreed.
    """

    def __init__(self, nodes, subjects, keep_going=False, ignored=()):
        self.nodes = nodes
        self.subjects = subjects
        self.keep_going = keep_going
        self.ignored = ignored
        self.reports = {}
        self.counts = Counter()
        self.example_numbers = itertools.count(1)


class StoreMachine(RuleBasedStateMachine):
    """Runs one example, under new names.

    There is one rule, with weighted steps. Hypothesis would choose among separate rules evenly and turn many of them
    off, so a queue would seldom get a backlog, or a channel a repeated publication.
    """

    def __init__(self, search):
        super().__init__()
        self._search = search
        self._nodes = search.nodes
        self._comparisons = {}
        self._log = []

    @initialize()
    def begin(self):
        if self._nodes.is_tick_used_up:
            self._nodes.begin_tick()
        tag = f"e{next(self._search.example_numbers)}"
        for subject, (store, sessions) in itertools.product(self._search.subjects, self._nodes.sessions.items()):
            self._comparisons[store, subject] = subject(sessions, self._nodes.clock, tag)

    def teardown(self):
        for comparison in self._comparisons.values():
            comparison.close()

    @rule(data=st.data(), die=st.integers(1, 8))
    def take_steps(self, data, die):
        subjects = [Channels, Jobs, Jobs, Keys, Users] if die == 3 else [Channels, Jobs, Jobs, Keys]
        for subject in subjects:
            if subject in self._search.subjects:
                self._take(subject, *data.draw(STEPS[subject]))
        if die == 5:
            self._pass_tick()

    def _take(self, subject, method, arguments):
        if self._nodes.is_tick_used_up:
            self._pass_tick()
        arguments = {name: f"v{len(self._log)}" if value == UNIQUE else value for name, value in arguments.items()}
        self._log.append((subject, f"{method.__name__} {arguments}"))
        self._search.counts["steps"] += 1
        self._in_each_store(subject, lambda comparison: method(comparison, **arguments))
        self._in_each_store(subject, subject.check)

    def _pass_tick(self):
        self._log.append((None, "a tick passes"))
        self._search.counts["ticks"] += 1
        for subject in self._search.subjects:
            self._in_each_store(subject, subject.prepare_for_tick)
        self._nodes.begin_tick()
        for subject in self._search.subjects:
            self._in_each_store(subject, subject.pass_tick)
            self._in_each_store(subject, subject.check)

    def _in_each_store(self, subject, action):
        for store in self._nodes.sessions:
            comparison = self._comparisons.get((store, subject))
            if comparison is None:
                continue
            try:
                action(comparison)
            except Refused as refusal:
                self._report(store, subject, Disagreement(f"refused as {refusal.name}", refusal))
            except Disagreement as disagreement:
                self._report(store, subject, disagreement)

    def _report(self, store, subject, disagreement):
        if disagreement.question in self._search.ignored:
            return
        steps = [f"    {text}" for about, text in self._log if about in (subject, None)]
        report = "\n".join([f"{store}: {disagreement}, after:", *steps])
        known = self._search.reports.get((store, disagreement.question), report)
        self._search.reports[store, disagreement.question] = min(known, report, key=len)
        if not self._search.keep_going:
            raise disagreement
        self._comparisons.pop((store, subject)).close()


def run(search, seed, examples, steps, shrink=False):
    """Try ``examples`` sequences of up to ``steps`` rounds of steps. Raises ``Disagreement``."""
    for first in range(0, examples, BATCH_SIZE):
        options = settings(
            runs(min(BATCH_SIZE, examples - first)),
            stateful_step_count=steps,
            phases=[Phase.generate, Phase.shrink] if shrink else [Phase.generate],
            database=None,
            report_multiple_bugs=False,
            verbosity=Verbosity.quiet,
        )
        run_state_machine_as_test(with_seed(f"{seed} {first}")(lambda: StoreMachine(search)), settings=options)
