"""Simulated clients that put, get and compare-and-swap through the production key-value client, and record a history.

There are three kinds of write:

- A node's write uses the node's session (``KeyValueClient.execute``), which retries unknown outcomes.
- A client's write uses its own session, and retries unknown outcomes on another node (``execute_for``).
- A bare write has no session and is never retried, so deduplication cannot hide a Raft group's own errors.

An operation reported as not done must not have happened, and one with an unknown outcome may happen at any time. A
granted or renewed lease must last at least as long as promised.

Each key is used for only ``WINDOW_S``, which keeps its history short. A key is modelled as a value and a version, so a
write that is applied twice shows up in the version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Coroutine
from random import Random
from typing import TYPE_CHECKING, Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from relay.errors import NotFound, RelayError, Unavailable
from relay.keys.kv.commands import Compare, Get, Grant, KeepAlive, OpenSession, Pair, Put, Result, Txn
from relay.keys.kv_client import KeyValueClient, raise_for_error
from relay.test.sim.faults import DRIFT
from relay.test.support.models.linearizability import Operation, linearizable

if TYPE_CHECKING:
    from relay.test.sim.world import World

WINDOW_S: Final = 1.0
KEYS: Final = 6
HOT_KEYS: Final = 3
SESSIONS: Final = 12
PATIENCE: Final = 3  # Attempts per write for a client that has its own session.
BURST_MAX: Final = 12
BARE: Final = 0.25
"""The fraction of writes that are made without a session."""
LEASE_MS: Final = (300, 900, 2500, 7000)
"""The longest lasts long enough for the leader to record the time while it runs out."""
TURNS_S: Final = (0, 1, 6)
"""How long one group is used while the others stay idle, as most of a node's groups do.

Each run picks one value, which is a whole number of windows. 0 uses all groups at once.
"""
SURGE: Final = 60
SURGES: Final = 0.02
"""The size of a large burst, and the fraction of bursts that are large."""
POLL_S: Final = 0.01
LONG: Final = 0.08
LONG_BYTES_MAX: Final = 1500
"""The fraction and maximum size of long values, which fill up messages, windows and segments."""
LULLS: Final = 0.005
"""The fraction of bursts that follow a pause long enough for the groups to become quiescent."""

Value = tuple[bytes, int]
NEW: Final[Value] = (b"", 0)
STEPS_MAX: Final = 200_000
"""The maximum number of steps in the linearizability search of one key's history."""


class Undecided(Exception):
    """The linearizability search exceeded ``STEPS_MAX``."""


def key_model(state: Value, operation: Operation) -> Value | None:
    """Apply an operation to a key's ``(value, version)``. Return the new state, or None if that is impossible.

    Every reply contains the previous state, so it fits only one state. For a write without a reply, the last element of
    the argument lists the versions that it may have created.
    """
    value, version = state
    if operation.action == "get":
        return state if operation.result == state else None
    if operation.action == "put":
        new, at = operation.argument
    else:
        old, new, at = operation.argument
        if version == 0 or value != old:
            return state if operation.returned is not None and operation.result == state else None
    if operation.returned is None:
        return (new, version + 1) if version + 1 in at else None
    return (new, version + 1) if operation.result == state else None


def explained(history: list[Operation]) -> bool:
    """Return whether the history of one key is linearizable.

    Trying every position for every write without a reply would take too long. However, each reply shows a value and its
    version, and no two writes have the same value, so the position of any observed write is known. A write that was
    never observed can only have one of the versions that are unaccounted for. If there are none, it did not happen.

    Raises:
        Undecided: The search took too many steps.
    """
    at: dict[bytes, int] = {}
    for each in history:
        if each.returned is None:
            continue
        seen = [each.result]
        if each.action == "put" or (each.action == "cas" and _swapped(each)):
            seen.append((each.argument[-1], each.result[1] + 1))
        for value, version in seen:
            if at.setdefault(value, version) != version:
                return False  # The write was applied twice.
    gaps = frozenset(range(max(at.values(), default=0))) - set(at.values())
    operations = []
    for each in history:
        argument = each.argument
        if each.action != "get":
            place = at.get(argument[-1])
            if each.returned is None and place is None and not gaps:
                continue
            argument = (*argument, gaps if place is None else (place,))
        operations.append(Operation(each.action, argument, each.result, each.called, each.returned))
    steps = 0

    def counted(state: Value, operation: Operation) -> Value | None:
        nonlocal steps
        steps += 1
        if steps > STEPS_MAX:
            raise Undecided
        return key_model(state, operation)

    return linearizable(operations, NEW, counted)


def _swapped(operation: Operation) -> bool:
    value, version = operation.result
    return version > 0 and bool(value == operation.argument[0])


class _Call:
    """An operation in flight."""

    __slots__ = ("action", "argument", "called", "key", "node")

    def __init__(self, key: str, action: str, argument: Any, called: int, node: int) -> None:
        self.key = key
        self.action = action
        self.argument = argument
        self.called = called
        self.node = node


class _Client:
    """A client that has its own session."""

    __slots__ = ("busy", "group", "seq", "session")

    def __init__(self, group: int) -> None:
        self.group = group
        self.session = 0
        self.seq = 0
        self.busy = False


class Clients:
    """Generates ``rate`` operations per second, and records the history of each key."""

    def __init__(self, world: World, dice: Random, rate: float) -> None:
        self._world = world
        self._dice = dice
        self._rate = rate
        self._moment = 0
        self._value = 0
        self._keys: dict[str, int] = {}  # Maps every key that was ever used to its Raft group.
        self._history: dict[str, list[Operation]] = {}
        self._calls: dict[_Call, None] = {}
        self._last: dict[str, bytes] = {}  # A likely current value of each key.
        self._gates: dict[Deferred[Any], int] = {}  # Maps each pending reply to the node that owes it.
        self._clients = [_Client(group) for group in world.group_numbers for _ in range(SESSIONS)]
        self._turn_s = dice.choice(TURNS_S)
        self.demanded = 0
        """The number of operations that were required to succeed."""
        self.running = True
        self.hot_until_s = 0.0
        """Until this time only a few keys are used, so that clients observe each other's writes."""
        self.outcomes: Counter[str] = Counter()

    # --- the load -------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Schedule the first burst of operations."""
        self._next()

    def _next(self) -> None:
        size = self._dice.randrange(1, BURST_MAX + 1) if self._dice.random() > SURGES else SURGE
        wait_s = size / self._rate * 2 * self._dice.random()
        if self._dice.random() < LULLS:
            wait_s += 1.0 + 2 * self._dice.random()
        self._world.schedule.later(wait_s, None, self._burst, size)

    def _burst(self, size: int) -> None:
        if not self.running:
            return
        nodes = [node for node in self._world.nodes.values() if node.groups is not None and node.keys]
        if nodes:
            node = self._dice.choice(nodes)
            if node.paused_until_s > self._world.schedule.now_s:
                node = self._dice.choice(nodes)
            self._world.schedule.later(0.0, node, self._begin, node.number, size)
        else:
            self.outcomes["nowhere"] += size
        self._next()

    def _begin(self, number: int, size: int) -> None:
        node = self._world.nodes[number]
        dice, schedule = self._dice, self._world.schedule
        window = int(schedule.now_s / WINDOW_S)
        hot = schedule.now_s < self.hot_until_s
        for _ in range(size):
            place = dice.randrange(HOT_KEYS if hot and size < SURGE else max(KEYS, size // 2))
            turn = window // self._turn_s if self._turn_s else place
            group = self._world.group_numbers[turn % len(self._world.group_numbers)]
            key = f"k{window % 40:02}/{window}.{place}"
            self._keys[key] = group
            self._operation(node.number, node.keys[group], group, key)

    def poll(self, seconds: float) -> None:
        """Issue frequent reads on random nodes for ``seconds``, so that many read requests arrive close together."""
        running = [node for node in self._world.nodes.values() if node.groups is not None and node.keys]
        if running and self.running:
            node = self._dice.choice(running)
            if node.paused_until_s <= self._world.schedule.now_s:
                node.enter(self._poll, (node.keys[self._dice.choice(self._world.group_numbers)],))
        if seconds > 0:
            self._world.schedule.later(POLL_S, None, self.poll, seconds - POLL_S)

    def _poll(self, keys: KeyValueClient) -> None:
        keys.read_barrier().addErrback(lambda failure: failure.trap(RelayError))

    def must_succeed(self, number: int) -> None:
        """Write to each group through a node once the faults are over: once with a session and three times without."""
        for group, keys in self._world.nodes[number].keys.items():
            for write in (self._write, self._bare, self._bare, self._bare):
                self._value += 1
                self.demanded += 1
                key, new = f"last/{self._value}", b"%d" % self._value
                self._keys[key] = group
                self._go(write(keys, self._call(key, "put", (new,), number), Txn((Get(key), Put(key, new)))))

    def _operation(self, number: int, keys: KeyValueClient, group: int, key: str) -> None:
        dice = self._dice
        chance = dice.random()
        if chance < 0.35:
            self._go(self._get(keys, self._call(key, "get", None, number)))
            return
        if chance > 0.985:
            self._go(self._lease(number, keys, dice.choice(LEASE_MS), dice.random() < 0.5))
            return
        self._value += 1
        new = b"%d" % self._value
        if dice.random() < LONG:
            new += b"." * dice.randrange(LONG_BYTES_MAX)
        if chance < 0.70:
            action, argument = "put", (new,)
            operation = Txn((Get(key), Put(key, new)))
        else:
            old = self._last.get(key, b"")
            action, argument = "cas", (old, new)  # type: ignore[assignment]  # a longer tuple
            operation = Txn((Get(key), Put(key, new)), (Compare(key, "value", "=", old),), (Get(key),))
        self._last[key] = new
        if dice.random() < BARE:
            self._go(self._bare(keys, self._call(key, action, argument, number), operation))
            return
        client = dice.choice(self._clients)
        if dice.random() < 0.5 and not client.busy and client.group == group:
            client.busy = True
            self._go(self._own(client, number, self._call(key, action, argument, 0), operation))
        else:
            self._go(self._write(keys, self._call(key, action, argument, number), operation))

    def _go(self, coroutine: Coroutine[Any, Any, None]) -> None:
        Deferred.fromCoroutine(coroutine).addErrback(self._mistake)

    def _mistake(self, failure: Any) -> None:
        if failure.check(GeneratorExit) is None:
            self._world.failed = self._world.failed or failure.value

    # --- operations -----------------------------------------------------------------------------------------------

    async def _get(self, keys: KeyValueClient, call: _Call) -> None:
        try:
            await keys.read_barrier()
        except RelayError:
            self._failed(call)
            return
        self._done(call, _look(keys, call.key))

    async def _write(self, keys: KeyValueClient, call: _Call, operation: Txn) -> None:
        try:
            result = await keys.execute(operation)
        except RelayError as error:
            self._unknown(call) if error.outcome == "unknown" else self._failed(call)
            return
        self._done(call, _before(result))

    async def _own(self, client: _Client, number: int, call: _Call, operation: Txn) -> None:
        """Write with the client's own session, retrying on other nodes if the outcome is unknown."""
        unknown = False
        client.seq += 1
        seq = client.seq
        for _ in range(PATIENCE):
            try:
                keys = self._keys_of(number, client.group)
                if not client.session:
                    client.session = (await self._at(number, keys.execute(OpenSession()))).ids[0]
                command = keys.execute_in_session(operation, client.session, seq, seq - 1)
                result = await self._at(number, command)
            except RelayError as error:
                unknown = unknown or error.outcome == "unknown"
                if error.label == "not_found":  # The session has expired.
                    client.session = client.seq = 0
                    break
                nodes = [node.number for node in self._world.nodes.values() if client.group in node.keys]
                if not nodes or not error.temporary:
                    break
                number = self._dice.choice(nodes)
                continue
            client.busy = False
            self._done(call, _before(result))
            return
        client.busy = False
        if unknown:
            # This sequence number may still be applied, so later writes need a new session.
            client.session = client.seq = 0
            self._unknown(call)
        else:
            self._failed(call)

    def _keys_of(self, number: int, group: int) -> KeyValueClient:
        keys = self._world.nodes[number].keys.get(group)
        if keys is None:
            raise Unavailable("nobody listens there")
        return keys

    async def _at(self, number: int, coroutine: Coroutine[Any, Any, Result]) -> Result:
        """Await ``coroutine``, or fail with a broken connection if node ``number`` dies first."""
        gate: Deferred[Any] = Deferred()
        self._gates[gate] = number

        def told(result: Any) -> None:
            if not gate.called:
                gate.callback(result)

        Deferred.fromCoroutine(coroutine).addBoth(told)
        try:
            found: Result = await gate
            return found
        finally:
            del self._gates[gate]

    async def _bare(self, keys: KeyValueClient, call: _Call, operation: Txn) -> None:
        waiting: Deferred[Result] = Deferred()

        def done(result: Result, error: RelayError | None) -> None:
            waiting.callback(result) if error is None else waiting.errback(error)

        keys.propose_unnumbered(operation, done)
        try:
            result = raise_for_error(await waiting)
        except RelayError as error:
            self._unknown(call) if error.outcome == "unknown" else self._failed(call)
            return
        self._done(call, _before(result))

    async def _lease(self, number: int, keys: KeyValueClient, ttl_ms: int, renew: bool) -> None:
        """Attach a key to a lease, and check that the key does not expire early."""
        schedule, clock = self._world.schedule, keys.clock
        since_s = schedule.now_s
        try:
            lease = (await keys.execute(Grant(ttl_ms))).ids[0]
            await keys.execute(Txn((Put(f"lease/{lease}", b"", lease),)))
            gone = False
            if renew:
                await deferLater(clock, ttl_ms / 2000 * self._dice.random())
                renewed_s = schedule.now_s
                gone = bool((await keys.execute(KeepAlive((lease,)))).ids)
                since_s = since_s if gone else renewed_s
            if not gone:
                await deferLater(clock, 0.7 * ttl_ms / 1000 * self._world.nodes[number].rate)
                await keys.read_barrier()
                gone = keys.state.keys.get(f"lease/{lease}") is None
        except NotFound:
            gone = True
        except RelayError:
            return
        lasted_s = schedule.now_s - since_s
        if gone and lasted_s * (1 + DRIFT) * 1000 < ttl_ms:  # Allow for the fastest clock.
            self._world.invariants.violated(f"a lease of {ttl_ms} ms is over after {lasted_s * 1000:.0f} ms")

    # --- the history ----------------------------------------------------------------------------------------------

    def _now(self) -> int:
        self._moment += 1
        return self._moment

    def _call(self, key: str, action: str, argument: Any, node: int) -> _Call:
        call = _Call(key, action, argument, self._now(), node)
        self._calls[call] = None
        return call

    def _done(self, call: _Call, result: Any) -> None:
        if self._calls.pop(call, self) is not None:
            return  # Its node died, so it was already recorded as unknown.
        self.outcomes["ok"] += 1
        moment = self._now()
        self._history.setdefault(call.key, []).append(
            Operation(call.action, call.argument, result, call.called, moment)
        )
        self._world.digest.update(b"%d %d" % (call.called, moment))

    def _failed(self, call: _Call) -> None:
        if self._calls.pop(call, self) is None:
            self.outcomes["failed"] += 1

    def _unknown(self, call: _Call) -> None:
        if self._calls.pop(call, self) is None:
            self.outcomes["unknown"] += 1
            if call.action != "get":
                self._history.setdefault(call.key, []).append(
                    Operation(call.action, call.argument, None, call.called, None)
                )

    def ended(self, number: int) -> None:
        """Handle the death of a node: operations that depended on it alone get an unknown outcome."""
        for call in [each for each in self._calls if each.node == number]:
            self._unknown(call)
        for gate in [each for each, at in self._gates.items() if at == number]:
            self._world.schedule.later(0.002, None, _break, gate)

    # --- the end --------------------------------------------------------------------------------------------------

    @property
    def waiting(self) -> int:
        """The number of operations in flight."""
        return len(self._calls)

    def last_reads(self, keys: dict[int, KeyValueClient]) -> None:
        """Read every key once the cluster has settled. Operations still in flight get an unknown outcome."""
        for call in list(self._calls):
            self._unknown(call)
        for key, group in self._keys.items():
            self._done(self._call(key, "get", None, 0), _look(keys[group], key))

    def unexplained(self) -> str:
        """Describe the first key whose history is not linearizable, or return '' if there is none."""
        for key, history in self._history.items():
            try:
                found = explained(history)
            except Undecided:
                self.outcomes["undecided"] += 1
                continue
            if not found:
                lines = [
                    f"{each.called}-{each.returned} {each.action} {each.argument} {each.result}"
                    for each in sorted(history, key=lambda each: each.called)
                ]
                return f"the history of {key} is not linearizable:\n  " + "\n  ".join(lines)
        return ""


def _before(result: Result) -> Value:
    pair = result.outputs[0]
    assert pair is None or isinstance(pair, Pair)
    return NEW if pair is None else (pair.value, pair.version)


def _break(gate: Deferred[Any]) -> None:
    if not gate.called:
        gate.errback(Unavailable("the connection broke", outcome="unknown"))


def _look(keys: KeyValueClient, key: str) -> Value:
    pair = keys.state.keys.get(key)
    return NEW if pair is None else (pair.value, pair.version)
