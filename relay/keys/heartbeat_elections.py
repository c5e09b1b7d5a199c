"""Best-effort leader elections based on heartbeats, without a replicated log.

Every ``interval_s``, each candidate broadcasts ``[version, election, candidate, epoch, state]``. If there has been no
heartbeat from a leader for ``timeout_s``, the live candidate whose name sorts first becomes the leader. The epoch is
a counter that each new leader increases by one. If two leaders receive each other's heartbeats, the leader with the
lower epoch steps down. If their epochs are equal, the leader whose name sorts later steps down. A resignation is
broadcast immediately, so the successor does not wait for the timeout.

**There can be two leaders at once** for as long as a partition or message loss lasts. A leader's token is
``(epoch, 0)``. It usually increases from one leader to the next, but two leaders can have the same token. It therefore
cannot be used as a fencing token to lock out a former leader. Use these elections where a second leader is wasteful but
harmless. Otherwise use ``relay.keys.raft_elections``.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from relay.errors import BadName, Conflict, LimitExceeded, RemoteProtocolError
from relay.interfaces import ICandidacy, IElections
from relay.keys.candidacy import BUSY, ELECTED, OUT, STANDBY, Candidacy
from relay.keys.kv.elections import check_election

VERSION: Final = 1
INTERVAL_S: Final = 0.5
MISSED_HEARTBEATS_MAX: Final = 3
"""The number of heartbeats that a candidate may miss before it is considered gone."""
CANDIDACIES_MAX: Final = 1000
RIVALS_MAX: Final = 1000
"""The maximum number of other candidates tracked per election. Additional candidates are ignored."""


class CandidateHeartbeat(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The message that each candidate broadcasts periodically."""

    version: Literal[1]
    election: str
    candidate: str
    epoch: Annotated[int, Meta(ge=0, le=2**63 - 1)]
    state: Literal["busy", "standby", "on-duty", "out"]


class _RemoteCandidate:
    """The last known state of another candidate."""

    __slots__ = ("epoch", "is_leader", "last_heartbeat_s")

    def __init__(self, epoch: int, is_leader: bool, last_heartbeat_s: float) -> None:
        self.epoch = epoch
        self.is_leader = is_leader
        self.last_heartbeat_s = last_heartbeat_s


class _Election:
    """The state of one election: this node's candidacy and the other candidates."""

    def __init__(self, candidacy: Candidacy, now_s: float) -> None:
        self.candidacy = candidacy
        self.rivals: dict[str, _RemoteCandidate] = {}
        self.epoch = 0  # the highest epoch seen or used
        self.listening_since_s = now_s


_decoder: Final = msgspec.msgpack.Decoder(CandidateHeartbeat)


@implementer(IElections)
class HeartbeatElections:
    """Runs this node's candidacies in heartbeat elections.

    Args:
        send: Broadcasts bytes, unreliably, to the ``receive`` method on every other node.
        timeout_s: How long a candidate may be silent before it is considered gone. The default is three intervals.
    """

    def __init__(
        self,
        candidate: str,
        clock: IReactorTime,
        send: Callable[[bytes], object],
        interval_s: float = INTERVAL_S,
        candidacies_max: int = CANDIDACIES_MAX,
        timeout_s: float | None = None,
    ) -> None:
        self.candidate = candidate
        self._clock = clock
        self._send = send
        self._interval_s = interval_s
        self._timeout_s = timeout_s or interval_s * MISSED_HEARTBEATS_MAX
        self._candidacies_max = candidacies_max
        self._elections: dict[str, _Election] = {}
        self._heartbeat_call: IDelayedCall | None = None

    # --- IElections -----------------------------------------------------------------------------------------------

    def campaign(self, election: str, changed: Callable[[ICandidacy], object], value: bytes = b"") -> Candidacy:
        """Join an election. Unlike in Raft elections, other nodes do not see ``value``."""
        problem = check_election(election, self.candidate)
        if problem:
            raise BadName(problem)
        if election in self._elections:
            raise Conflict(f"{self.candidate} is already a candidate of {election}")
        if len(self._elections) >= self._candidacies_max:
            raise LimitExceeded(f"at most {self._candidacies_max} candidacies per node (cluster.keys.candidacies_max)")

        candidacy = Candidacy(election, value, changed, self._withdraw)
        state = self._elections[election] = _Election(candidacy, self._clock.seconds())
        self._broadcast(state)
        if self._heartbeat_call is None:
            self._heartbeat_call = self._clock.callLater(self._interval_s, self._send_heartbeats)
        return candidacy

    def stop(self) -> Deferred[None]:
        for state in list(self._elections.values()):
            self._withdraw(state.candidacy)
        if self._heartbeat_call is not None:
            self._heartbeat_call.cancel()
            self._heartbeat_call = None
        return succeed(None)

    def _withdraw(self, candidacy: Candidacy) -> Deferred[None]:
        state = self._elections.get(candidacy.election)
        if state is not None and state.candidacy is candidacy:
            del self._elections[candidacy.election]
            candidacy.set_state(OUT)
            self._broadcast(state)
        return succeed(None)

    # --- heartbeats -----------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> None:
        """Handle a heartbeat from another node. Raises ``RemoteProtocolError`` if it is malformed."""
        try:
            heartbeat = _decoder.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise RemoteProtocolError(f"malformed election heartbeat: {error}") from None

        state = self._elections.get(heartbeat.election)
        if state is None or heartbeat.candidate == self.candidate:
            return

        if heartbeat.state == OUT:
            state.rivals.pop(heartbeat.candidate, None)
        elif heartbeat.candidate in state.rivals or len(state.rivals) < RIVALS_MAX:
            state.rivals[heartbeat.candidate] = _RemoteCandidate(
                heartbeat.epoch, heartbeat.state == ELECTED, self._clock.seconds()
            )
        state.epoch = max(state.epoch, heartbeat.epoch)
        self._update_leader(state)

    def _send_heartbeats(self) -> None:
        self._heartbeat_call = None
        if self._elections:
            self._heartbeat_call = self._clock.callLater(self._interval_s, self._send_heartbeats)
        for state in list(self._elections.values()):
            self._update_leader(state)
            self._broadcast(state)

    def _broadcast(self, state: _Election) -> None:
        candidacy = state.candidacy
        epoch = candidacy.token[0] if candidacy.token else state.epoch
        heartbeat = CandidateHeartbeat(VERSION, candidacy.election, self.candidate, epoch, candidacy.state)
        self._send(msgspec.msgpack.encode(heartbeat))

    def _update_leader(self, state: _Election) -> None:
        """Determine the leader from the heartbeats received, and update the candidacy."""
        now_s = self._clock.seconds()
        candidacy = state.candidacy
        for name, rival in list(state.rivals.items()):
            if now_s - rival.last_heartbeat_s >= self._timeout_s:
                del state.rivals[name]

        claims = [(-rival.epoch, name) for name, rival in state.rivals.items() if rival.is_leader]
        if candidacy.token is not None:
            claims.append((-candidacy.token[0], self.candidate))
        if claims:
            # The highest epoch wins, then the first name, so nodes with the same heartbeats agree.
            _, leader = min(claims)
            if leader != self.candidate:
                candidacy.set_state(STANDBY, leader)
        elif now_s - state.listening_since_s < self._timeout_s:
            candidacy.set_state(BUSY)  # there may be a leader whose heartbeat has not arrived yet
        elif min([self.candidate, *state.rivals]) == self.candidate:
            state.epoch += 1
            candidacy.set_state(ELECTED, self.candidate, (state.epoch, 0))
            self._broadcast(state)
        else:
            candidacy.set_state(BUSY)
