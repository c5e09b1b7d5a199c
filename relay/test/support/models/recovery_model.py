"""A model of a channel's history, which knows when a recovery must succeed. Subclasses supply ``history``."""

from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from relay.config import ChannelRule, Config
from relay.config.history import ChannelHistory
from relay.test.support.fixtures.core import Core
from relay.wire import kinds
from relay.wire.handshake import Subscribed, read

MESSAGES_MAX = 4
SETTINGS = settings(
    max_examples=15,
    phases=[Phase.generate],
    report_multiple_bugs=False,
    stateful_step_count=12,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)


def config_for(kind):
    history = ChannelHistory(kind=kind, messages_max=MESSAGES_MAX)
    return Config(channels=(ChannelRule(pattern="room", history=history),))


class RecoveryMachine(RuleBasedStateMachine):
    """Changes one channel's history. After each step, recovers from every position that a client could have.

    Attributes:
        bodies: The publications of the current epoch, of which the first ``trimmed`` are no longer stored.
        epochs: The epochs that clients have been given for the current history.
        lost_epochs: Those of earlier histories.
    """

    def __init__(self):
        super().__init__()
        self.published = 0
        self.bodies = []
        self.trimmed = 0
        self.epochs = []
        self.lost_epochs = []

    def now_ms(self):
        return int(self.core.hub.unix_time() * 1000)

    def start_core(self, kind):
        self.core = Core(config_for(kind))
        self.client = self.core.connect("ann")

    def flush(self):
        self.core.clock.advance(0)

    def trim(self):
        """Enforce the retention limit, if the store does not do so by itself."""

    def request(self, kind, body):
        self.client.send(kind, "room", body)
        self.flush()
        return self.client.receive(kinds.REPLY, kinds.EVENT)

    def subscribe(self, **options):
        reply, *events = self.request(kinds.SUBSCRIBE, options)
        self.request(kinds.UNSUBSCRIBE, None)
        return read(reply, Subscribed), [event.body for event in events]

    def replace_history(self, bodies, trimmed):
        self.bodies = list(bodies)
        self.trimmed = trimmed
        self.lost_epochs += self.epochs
        self.epochs = []

    @rule(count=st.integers(1, 3))
    def publish(self, count):
        for _ in range(count):
            self.published += 1
            self.bodies.append(b"%d" % self.published)
            self.request(kinds.PUBLISH, self.bodies[-1])
        self.trim()
        self.trimmed = max(self.trimmed, len(self.bodies) - MESSAGES_MAX)

    @precondition(lambda self: self.bodies)
    @rule()
    def purge(self):
        self.history.purge("default", "room", lambda error: None)
        self.flush()
        self.replace_history([], 0)

    def check_recovery(self, offset, epoch, is_complete):
        reply, bodies = self.subscribe(since={"offset": offset, "epoch": epoch})
        assert reply.recovered is is_complete, (offset, epoch, reply)
        assert bodies == (self.bodies[offset:] if is_complete else [])

    @invariant()
    def recovered_means_that_nothing_was_missed(self):
        reply, _ = self.subscribe()
        if reply.epoch not in self.epochs:
            self.epochs.append(reply.epoch)

        self.check_recovery(0, "", is_complete=not self.trimmed)
        for epoch in self.lost_epochs:
            self.check_recovery(len(self.bodies), epoch, is_complete=False)
        for epoch in self.epochs:
            for offset in range(len(self.bodies) + 2):
                self.check_recovery(offset, epoch, is_complete=self.trimmed <= offset <= len(self.bodies))

    @invariant()
    def history_requests_accept_the_same_epochs(self):
        stored = self.bodies[max(1, self.trimmed) :]
        for epoch in self.epochs + self.lost_epochs:
            *replies, _ = self.request(kinds.HISTORY, {"after": 1, "epoch": epoch})
            assert [reply.body for reply in replies] == (stored if epoch in self.epochs else [])
