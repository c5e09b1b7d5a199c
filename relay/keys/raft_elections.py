"""Leader elections backed by the replicated key-value store, with fencing tokens.

    grant ─▶ campaign ─▶ the state machine picks the leader ─▶ every node sees the key change ─▶ on-duty / standby
    give_up ─▶ resign: the same log entry makes the next candidate the leader

Each election has at most one leader. A node's candidacies share one lease, unless they need another TTL. A lease is
renewed three times per TTL.

A candidate acts as the leader only while it is certain that its lease is valid. It counts the TTL from the moment at
which it *sent* the last successful renewal, and subtracts an allowance for clock drift. A node that is cut off from the
cluster therefore steps down before a successor is chosen. Time during which the host was suspended also counts towards
the TTL, so a leader whose lease expired during a suspension steps down as soon as it resumes.

A process can still be paused after it has checked that it leads, and act only after a successor has been chosen. To
guard against this, each leader has a fencing token that is higher than that of every earlier leader. A protected
resource can reject requests with an outdated token.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults, succeed
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.logger import Logger
from zope.interface import implementer

from relay.errors import BadName, Conflict, LimitExceeded, NotFound, RelayError
from relay.interfaces import ICandidacy, IElections
from relay.keys.candidacy import BUSY, ELECTED, OUT, STANDBY, Candidacy
from relay.keys.kv.commands import Campaign, Event, Grant, KeepAlive, Resign, Revoke
from relay.keys.kv.elections import PREFIX, candidate_key, check_election, election_of, leader_of
from relay.keys.kv_client import KeyValueClient
from relay.util.log_throttle import LogThrottle
from relay.util.monotonic_clock import suspended_s

TTL_S: Final = 5.0
"""The TTL of the lease, roughly ten Raft election timeouts.

A crashed leader is not replaced until its lease expires.
"""
RENEWALS_PER_TTL: Final = 3
DRIFT: Final = 0.05
"""A candidate treats its lease as shorter by this fraction, to allow for clock drift against the Raft leader."""
RETRY_S: Final = 0.2
"""The delay before a retry. It is roughly the shortest time that a Raft election takes."""
POLL_INTERVAL_S: Final = 0.25
"""The interval for checking the lease. Polling is needed because timers stop while the host is suspended."""
CANDIDACIES_MAX: Final = 1000

log = Logger()


@implementer(IElections)
class RaftElections:
    """Takes part in any number of elections on behalf of one candidate, which is typically a node.

    Args:
        candidate: The candidate's name, which must be unique in the cluster.
        suspended_s: Returns the total seconds for which the host has been suspended.
    """

    def __init__(
        self,
        keys: KeyValueClient,
        candidate: str,
        ttl_s: float = TTL_S,
        candidacies_max: int = CANDIDACIES_MAX,
        suspended_s: Callable[[], float] = suspended_s,
    ) -> None:
        self.candidate = candidate
        self._keys = keys
        self._clock = keys.clock
        self._now: Callable[[], float] = lambda: float(keys.clock.seconds()) + suspended_s()
        self._suspended_s = suspended_s
        self.ttl_s = ttl_s
        self._candidacies_max = candidacies_max
        self._candidacies: dict[str, Candidacy] = {}
        self._candidacies_with_own_lease: dict[str, Candidacy] = {}
        self._lease = 0
        self._valid_until_s = 0.0
        self._is_acquiring_lease = False
        self._joining: set[str] = set()
        self._renewal_call: IDelayedCall | None = None
        self._expiry_call: IDelayedCall | None = None
        self._stop_listening: Callable[[], None] | None = None
        self._log_throttle = LogThrottle(keys.clock)

    # --- IElections -----------------------------------------------------------------------------------------------

    def campaign(self, election: str, changed: Callable[[ICandidacy], object], value: bytes = b"") -> Candidacy:
        self._check_new_candidacy(election)
        if self._stop_listening is None:
            self._stop_listening = self._keys.listen(PREFIX, self._keys_changed)
        candidacy = self._candidacies[election] = Candidacy(election, value, changed, self._withdraw)
        if self._lease:
            self._run_in_background(self._join(candidacy))
        else:
            self._run_in_background(self._acquire_lease())
        return candidacy

    def campaign_with_own_lease(self, election: str, changed: Callable[[ICandidacy], object], ttl_ms: int) -> Candidacy:
        """Like ``campaign``, but with a separate lease of ``ttl_ms``, which is revoked when the candidate gives up."""
        self._check_new_candidacy(election)
        limits = self._keys.state.limits
        if not limits.lease_ttl_ms_min <= ttl_ms <= limits.lease_ttl_ms_max:
            raise LimitExceeded(
                f"an election's timeout must be from {limits.lease_ttl_ms_min} to {limits.lease_ttl_ms_max} ms "
                "(cluster.keys.lease_ttl_ms_min and lease_ttl_ms_max)"
            )
        lease_holder = RaftElections(self._keys, self.candidate, ttl_ms / 1000, suspended_s=self._suspended_s)

        def withdraw(candidacy: Candidacy) -> Deferred[None]:
            if candidacy.state == OUT:
                return succeed(None)
            del self._candidacies_with_own_lease[election]
            return lease_holder.stop()

        def copy_state(leased: ICandidacy) -> None:
            assert isinstance(leased, Candidacy)
            candidacy.set_state(leased.state, leased.duty, leased.token)

        candidacy = self._candidacies_with_own_lease[election] = Candidacy(election, b"", changed, withdraw)
        lease_holder.campaign(election, copy_state)
        return candidacy

    def stop(self) -> Deferred[None]:
        """Resign from every election and revoke the leases."""
        candidacies = [*self._candidacies.values(), *self._candidacies_with_own_lease.values()]
        resignations = [candidacy.give_up() for candidacy in candidacies]

        def finished(_: object) -> Deferred[None]:
            lease = self._lease
            self._clear_lease()
            if self._stop_listening is not None:
                self._stop_listening()
                self._stop_listening = None
            if not lease:
                return succeed(None)
            return Deferred.fromCoroutine(self._revoke(lease))

        return gatherResults(resignations, consumeErrors=True).addBoth(finished)

    # --- the lease ------------------------------------------------------------------------------------------------

    async def _acquire_lease(self) -> None:
        """Acquire a lease, then join every pending election with it."""
        if self._is_acquiring_lease:
            return

        self._is_acquiring_lease = True
        try:
            while not self._lease and self._candidacies:
                sent_at_s = self._now()
                try:
                    granted = await self._keys.execute(Grant(round(self.ttl_s * 1000)))
                except RelayError as error:
                    await self._wait_before_retry("acquiring the election lease", error)
                    continue
                if not self._candidacies:
                    # They gave up while the grant was under way, and nothing may ever use this lease.
                    await self._revoke(granted.ids[0])
                    continue
                self._lease = granted.ids[0]
                self._renewed(sent_at_s)
        finally:
            self._is_acquiring_lease = False

        for candidacy in list(self._candidacies.values()):
            self._run_in_background(self._join(candidacy))

    def _renewed(self, sent_at_s: float) -> None:
        """Record that a grant or renewal sent at ``sent_at_s`` has succeeded, and schedule the next renewal.

        The lease now counts as valid for one TTL from ``sent_at_s``, less the allowance for clock drift. If that period
        is already over, the next renewal is sent immediately.
        """
        self._stop_timers()
        self._valid_until_s = sent_at_s + self.ttl_s * (1 - DRIFT)
        remaining_s = self._valid_until_s - self._now()
        delay_s = self.ttl_s / RENEWALS_PER_TTL if remaining_s > 0 else 0
        self._renewal_call = self._clock.callLater(delay_s, lambda: self._run_in_background(self._renew(self._lease)))
        self._watch_lease()

    def _watch_lease(self) -> None:
        """Poll the lease, and put all candidacies in the ``busy`` (leader unknown) state once it may have expired."""
        remaining_s = self._valid_until_s - self._now()
        if remaining_s > 0:
            self._expiry_call = self._clock.callLater(min(remaining_s, POLL_INTERVAL_S), self._watch_lease)
            return
        self._expiry_call = None
        for candidacy in list(self._candidacies.values()):
            candidacy.set_state(BUSY)

    async def _renew(self, lease: int) -> None:
        if not self._candidacies:
            # The lease is no longer needed. The next candidacy acquires a new one.
            self._clear_lease()
            await self._revoke(lease)
            return

        while lease == self._lease and self._lease:
            sent_at_s = self._now()
            try:
                renewal = await self._keys.execute(KeepAlive((lease,)))
            except RelayError as error:
                await self._wait_before_retry("renewing the election lease", error)
                continue

            if lease != self._lease:
                return
            lost_leases = renewal.ids
            if lost_leases:
                self._lease_expired()
                return
            self._renewed(sent_at_s)
            self._update_all_states()
            return

    def _lease_expired(self) -> None:
        """Handle an expired lease: acquire a new one and rejoin every election at the back of its queue."""
        self._clear_lease()
        for candidacy in list(self._candidacies.values()):
            candidacy.set_state(BUSY)
        self._run_in_background(self._acquire_lease())

    def _clear_lease(self) -> None:
        self._lease = 0
        self._valid_until_s = 0.0
        self._stop_timers()

    def _stop_timers(self) -> None:
        for call in (self._renewal_call, self._expiry_call):
            if call is not None and call.active():
                call.cancel()
        self._renewal_call = self._expiry_call = None

    async def _revoke(self, lease: int) -> None:
        try:
            await self._keys.execute(Revoke(lease))
        except RelayError as error:
            log.info("could not revoke the election lease, so it will expire: {error}", error=str(error))

    # --- candidacies ----------------------------------------------------------------------------------------------

    def _check_new_candidacy(self, election: str) -> None:
        problem = check_election(election, self.candidate)
        if problem:
            raise BadName(problem)
        if election in self._candidacies or election in self._candidacies_with_own_lease:
            raise Conflict(f"{self.candidate} is already a candidate of {election}")
        if len(self._candidacies) + len(self._candidacies_with_own_lease) >= self._candidacies_max:
            raise LimitExceeded(f"at most {self._candidacies_max} candidacies per node (cluster.keys.candidacies_max)")

    async def _join(self, candidacy: Candidacy) -> None:
        election = candidacy.election
        if election in self._joining:
            return

        self._joining.add(election)
        try:
            await self._campaign(election, candidacy)
        finally:
            self._joining.discard(election)

        if candidacy.state == OUT and election not in self._candidacies:
            # It resigned while joining, and the resignation may have been applied first.
            await self._resign(election, self._lease)
        else:
            self._update_state(election)

    async def _campaign(self, election: str, candidacy: Candidacy) -> None:
        while self._lease and self._candidacies.get(election) is candidacy:
            lease = self._lease
            try:
                await self._keys.wait_for_import()
                await self._keys.execute(Campaign(election, self.candidate, lease, candidacy.value))
            except NotFound:
                if lease == self._lease:
                    self._lease_expired()
                return
            except RelayError as error:
                await self._wait_before_retry(f"joining the election {election}", error)
                continue
            return

    def _withdraw(self, candidacy: Candidacy) -> Deferred[None]:
        if candidacy.state == OUT:
            return succeed(None)
        candidacy.set_state(OUT)
        if self._candidacies.get(candidacy.election) is candidacy:
            del self._candidacies[candidacy.election]
        return Deferred.fromCoroutine(self._resign(candidacy.election, self._lease))

    async def _resign(self, election: str, lease: int) -> None:
        """Resign, retrying until it succeeds.

        No other candidate can take over until the resignation succeeds or the lease expires.
        """
        while lease and lease == self._lease:
            try:
                await self._keys.execute(Resign(election, self.candidate, lease))
            except NotFound:
                return
            except RelayError as error:
                await self._wait_before_retry(f"resigning from {election}", error)
                continue
            return

    # --- following the replicated state ---------------------------------------------------------------------------

    def _keys_changed(self, events: list[Event] | None) -> None:
        """Handle changed election keys. Application callbacks run in a later reactor iteration."""
        if events is None:
            self._clock.callLater(0, self._update_all_states)
            return
        for election in {election_of(event.pair.key) for event in events}:
            if election in self._candidacies:
                self._clock.callLater(0, self._update_state, election)

    def _update_all_states(self) -> None:
        for election in list(self._candidacies):
            self._update_state(election)

    def _update_state(self, election: str) -> None:
        candidacy = self._candidacies.get(election)
        if candidacy is None or not self._lease:
            return

        keys = self._keys.state.keys
        leader_record = leader_of(keys, election)
        own_pair = keys.get(candidate_key(election, self.candidate))
        if own_pair is None:
            # It has not joined yet, or a delayed earlier resignation removed it.
            candidacy.set_state(BUSY)
            self._run_in_background(self._join(candidacy))
        elif leader_record is None or own_pair.lease != self._lease or self._now() >= self._valid_until_s:
            candidacy.set_state(BUSY)
        elif leader_record.candidate == self.candidate:
            candidacy.set_state(ELECTED, leader_record.candidate, leader_record.token)
        else:
            candidacy.set_state(STANDBY, leader_record.candidate)

    # --- in the background ----------------------------------------------------------------------------------------

    async def _wait_before_retry(self, action: str, error: RelayError) -> None:
        suppressed_count = self._log_throttle.check(action)
        if suppressed_count is not None:
            log.info(
                "{what}: {error}; retrying ({others} more suppressed)",
                what=action,
                error=error,
                others=suppressed_count,
            )
        await deferLater(self._clock, RETRY_S)

    def _run_in_background(self, coroutine: Coroutine[Deferred[Any], Any, None]) -> None:
        Deferred.fromCoroutine(coroutine).addErrback(lambda failure: log.failure("an election failed", failure))
