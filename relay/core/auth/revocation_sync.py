"""Shares revocations between processes, and ends the sessions that they refuse.

Each process merges every entry that it sees into its own list, and nothing that happens to the shared table weakens
that list. The table brings an entry to the nodes that were paused, cut off or not yet running.

The table keeps only the last write to a row, so a row can be overwritten with an older entry, deleted by a node that
had not seen its replacement or has a wrong clock, or lost by Redis. Each node therefore compares a changed row with
its own list, and writes the row again if something is missing.

Nodes that only exchange messages have no table. Each sends its whole list to a peer that has just been linked, and
repeats an entry until the peer has confirmed it.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.internet.defer import TimeoutError as DeferredTimeout
from twisted.logger import Logger

from relay.core.auth.grant import AllTokensRevoked
from relay.core.auth.revocation_entries import EVERYBODY, Key, Revocation, decode_revocation
from relay.core.auth.revocations import has_token
from relay.errors import LimitExceeded, NotFound, RelayError, Unauthenticated, Unavailable
from relay.util.coroutines import start_coroutine
from relay.util.log_throttle import LogThrottle
from relay.wire.names import matches

if TYPE_CHECKING:
    from relay.core.auth.revocations import Revocations
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.core.internode.interfaces import ISynchronizedTables, PeerRequests
    from relay.core.sessions.manager import SessionManager
    from relay.core.sessions.session import Session
    from relay.util.node_ids import NodeId

TABLE: Final = "revoked"
APPLY: Final = "revocations.apply"
SEND_MISSING: Final = "revocations.send_missing"
REPLICATE_S: Final = 2.0
"""How long a request waits for the table, and then for the other processes. Both fit within a request's deadline."""
SWEEP_S: Final = 10.0
ROWS_PER_POLL: Final = 2000
WRITES_MAX: Final = 32

log = Logger()


class RevocationSync:
    """Keeps one process's list, its sessions and the shared table in step."""

    def __init__(self, hub: Hub, sessions: SessionManager, revocations: Revocations) -> None:
        self.revocations = revocations
        self._hub = hub
        self._sessions = sessions
        self._rows: dict[Key, Revocation] = {}
        self._unchecked: dict[Key, None] = {}
        """The rows that may differ from the list, oldest first."""
        self._is_repairing = False
        self._unsent: dict[NodeId, OrderedDict[Key, None]] = {}
        """Without a table: for each linked peer, the entries that it may lack."""
        self._sending_to: set[NodeId] = set()
        self._next_sweep_s = 0.0
        self._log_throttle = LogThrottle(hub.clock, period_s=60.0)
        self._check_later(entry.key for entry in revocations)
        sessions.rights.check_not_removed = revocations.check_not_removed

    def serve(self, requests: PeerRequests) -> None:
        """Accept the revocations that other processes send. Without a table, also send them this process's list."""
        requests.register(APPLY, Revocation, self._apply_and_save)
        if self._hub.shared_tables is None:
            requests.register_with_sender(SEND_MISSING, None, lambda peer, _: self._send_missing(peer))
            requests.observe_peers(on_ready=self._queue_whole_list, on_lost=lambda peer: self._unsent.pop(peer, None))
            for peer in requests.peers():
                self._queue_whole_list(peer)
        else:
            # A peer with a store of its own gets no list from here, and must not wait for one.
            requests.register(SEND_MISSING, None, lambda _: True)

    # --- new revocations ----------------------------------------------------------------------------------------------

    async def store(self, revocation: Revocation) -> None:
        """Put a revocation into effect here, and write it to the shared table and to disk.

        Raises:
            LimitExceeded: If the list is full.
            Unavailable: If it could not be written. It applies here, and is written as soon as that is possible.
        """
        key = revocation.key
        self._make_space(key)
        self.revocations.apply(revocation)
        try:
            await self.revocations.save()
        finally:
            # A full disk on this node must not keep the revocation from the others.
            if self._hub.shared_tables is not None:
                await self._write_row(self._hub.shared_tables, revocation.merged_with(self.revocations.get(key)))

    def _make_space(self, key: Key) -> None:
        count_max = self._hub.config.auth.revocations_max
        try:
            self.revocations.check_space(key, count_max)
        except LimitExceeded:
            self._sweep()
            self.revocations.check_space(key, count_max)

    async def _write_row(self, tables: ISynchronizedTables, entry: Revocation) -> None:
        try:
            await Deferred.fromCoroutine(_put(tables, entry.key, entry)).addTimeout(REPLICATE_S, self._hub.clock)
        except (RelayError, DeferredTimeout) as error:
            self._unchecked[entry.key] = None
            cause = error if isinstance(error, RelayError) else f"no confirmation within {REPLICATE_S:g} s"
            raise Unavailable(
                f"revoked on this node, but not yet stored for the others ({cause}); they apply it when they can be "
                "reached",
                outcome="unknown",
            ) from None

    async def confirm(self, revocation: Revocation) -> dict[NodeId, str]:
        """Wait until the linked processes have a revocation. Return those that may not, each with the reason."""
        requests = self._hub.peer_requests
        if requests is None:
            return {}

        peers = requests.peers()
        calls = [requests.call(peer, APPLY, revocation, None, REPLICATE_S) for peer in peers]
        results = await DeferredList(calls, consumeErrors=True)
        # A process that is still starting does not serve this request, and gets the revocation from the table.
        failures = {
            peer: result.getErrorMessage()
            for peer, (succeeded, result) in zip(peers, results, strict=True)
            if not succeeded and not result.check(NotFound)
        }
        for peer in failures.keys() & self._unsent.keys():
            self._unsent[peer][revocation.key] = None
        return failures

    # --- revocations from other processes -----------------------------------------------------------------------------

    def row_changed(self, value: bytes | None, before: bytes | None) -> None:
        """Apply a change to the shared table."""
        if value is not None:
            row = decode_revocation(value)
            self._rows[row.key] = row
            self._apply(row)
            self._check_later([row.key])
        elif before is not None:
            key = decode_revocation(before).key
            self._rows.pop(key, None)
            self.revocations.confirm_expiry(key)
            self._check_later([key])

    async def _apply_and_save(self, revocation: Revocation) -> None:
        self._apply(revocation)
        await self.revocations.save()

    def _apply(self, revocation: Revocation) -> None:
        if not self.revocations.apply(revocation):
            return
        key = revocation.key
        if key.bucket or key.user == EVERYBODY:
            # A bucket, which has logouts that this process missed until they were packed, lacks the users' names.
            self._sessions.rights.review_all()
            return

        # Read this first, because the sessions are about to end.
        cutoff = self.cutoff_for_tokens_in_use(key, revocation.revoked_at or 0)
        subscribers = [session for session, _ in self.subscriptions_of(key)]
        for session in dict.fromkeys(self.sessions_of(key) + subscribers):
            try:
                self.revocations.check(session.identity)
            except AllTokensRevoked:
                self._sessions.rights.review(session)
            except Unauthenticated as error:
                self._sessions.rights.close(session, str(error))
            else:
                self._sessions.rights.review(session)

        if cutoff > revocation.cutoff > 0:
            sharing = start_coroutine(self._share(revocation.with_cutoff(cutoff)))
            sharing.addErrback(lambda failure: log.failure("extending a revocation failed", failure))

    async def _share(self, revocation: Revocation) -> None:
        try:
            await self.store(revocation)
        except RelayError as error:
            log.warn("extending a revocation to the tokens of a clock that is ahead: {error}", error=str(error))
        await self.confirm(revocation)

    def cutoff_for_tokens_in_use(self, key: Key, began_before: float = math.inf) -> float:
        """Return the earliest cutoff that refuses the tokens which this process's sessions use under a user's key.

        It is later than the present one if their issuer's clock is ahead, and 0 if there are no such tokens.

        Args:
            began_before: Tokens that were presented at this time or later do not count.
        """
        if not key.user:
            return 0.0
        _, channel = key.user_and_channel
        tokens: list[Identity] = []
        for session in self.sessions_of(key):
            if not channel:
                tokens.append(session.identity)
            for name, grant in (session.grants or {}).items():
                if grant.token is not None and (not channel or matches(channel, name)):
                    tokens.append(grant.token)

        # relay has checked only the issue time of a JSON Web Token. Any other could lock the user out for long.
        cutoffs = [
            math.nextafter(token.issued_at, math.inf)
            for token in tokens
            if token.source_kind == "jwt" and token.issued_at and (token.authenticated_at or 0) < began_before
        ]
        return max(cutoffs, default=0.0)

    def sessions_of(self, key: Key) -> list[Session]:
        """Return this process's sessions of a token or a user, or for ``EVERYBODY`` all that have a token."""
        if key.user == EVERYBODY:
            realms = set(self._realms_of(key))
            in_realms = (session for session in self._hub.sessions.values() if session.realm.name in realms)
            return [session for session in in_realms if has_token(session.identity)]

        tokens = self._sessions.tokens
        user, _ = key.user_and_channel
        sessions = []
        for realm in self._realms_of(key):
            sessions += tokens.of_token(realm, key.token) if key.token else tokens.of_user(realm, user)
        return sessions

    def subscriptions_of(self, key: Key) -> dict[tuple[Session, str], Identity]:
        """Return the subscriptions that were made with a token. See ``SubscriptionGrants.of_token``."""
        subscriptions: dict[tuple[Session, str], Identity] = {}
        if key.token:
            for realm in self._realms_of(key):
                subscriptions |= self._sessions.token_subscriptions(realm, key.token)
        return subscriptions

    def _realms_of(self, key: Key) -> Iterable[str]:
        return [key.realm] if key.realm else self._hub.realms

    # --- maintenance --------------------------------------------------------------------------------------------------

    def poll(self, now_s: float) -> None:
        """Sweep the list, repair the table and save the file, as far as each is due. Call this about once a second."""
        if now_s >= self._next_sweep_s and self.revocations.is_time_trusted():
            self._next_sweep_s = now_s + SWEEP_S
            self._sweep()

        tables = self._hub.shared_tables
        if tables is None:
            self._unchecked.clear()
            self._update_peers()
        elif self._unchecked and not self._is_repairing:
            Deferred.fromCoroutine(self._repair(tables))

        if self.revocations.needs_saving:
            Deferred.fromCoroutine(self._save())

    def _sweep(self) -> None:
        self._check_later(self.revocations.remove_expired())
        if self.revocations.is_writer:  # The other workers get the buckets from the table.
            settings = self._hub.config.auth
            self._check_later(self.revocations.pack(settings.revocations_max, settings.logout_s_min))

    def _check_later(self, keys: Iterable[Key]) -> None:
        if self.revocations.is_writer:
            self._unchecked.update(dict.fromkeys(keys))

    async def _repair(self, tables: ISynchronizedTables) -> None:
        """Make the oldest unchecked rows equal to the list's entries."""
        keys = []
        for key in list(islice(self._unchecked, ROWS_PER_POLL)):
            del self._unchecked[key]
            if self._needs_repair(key):
                keys.append(key)
        # They go to the back until a later poll finds them equal, so one that keeps failing holds up no other.
        self._unchecked.update(dict.fromkeys(keys))

        self._is_repairing = True
        try:
            for start in range(0, len(keys), WRITES_MAX):
                # A row may only seem to be missing because this node has just started, or is behind.
                await tables.synchronize()
                writes = [self._repair_row(tables, key) for key in keys[start : start + WRITES_MAX]]
                await gatherResults(map(Deferred.fromCoroutine, writes))
        except RelayError as error:
            log.debug("the shared revocations cannot be read; retrying: {error}", error=str(error))
        finally:
            self._is_repairing = False

    def _needs_repair(self, key: Key) -> bool:
        entry = self.revocations.get(key)
        row = self._rows.get(key)
        if entry is not None and row is None:
            # A node with a faster clock has deleted a lapsed row, and would do so again.
            return not self.revocations.has_lapsed(entry)
        return entry != row

    async def _repair_row(self, tables: ISynchronizedTables, key: Key) -> None:
        entry = self.revocations.get(key)
        row = self._rows.get(key)
        if entry == row or (entry is None and row is not None and not self._may_delete(row)):
            return
        try:
            await _put(tables, key, entry)
        except RelayError as error:
            if self._log_throttle.check("repair") is not None:
                log.warn("updating the shared revocations failed; retrying: {error}", error=str(error))

    def _may_delete(self, row: Revocation) -> bool:
        # The bucket must reach the table first, or a node that starts in between would find neither.
        return self.revocations.has_expired(row) or row.is_packed_in(self._rows.get(row.key.bucket_key()))

    def _queue_whole_list(self, peer: NodeId) -> None:
        # The next poll sends it. A peer that has only just been linked may not serve the request yet.
        self._unsent[peer] = OrderedDict.fromkeys(entry.key for entry in self.revocations)

    def _send_missing(self, peer: NodeId) -> bool:
        """Start sending a peer the entries that it may lack, and return whether it has them all."""
        if peer not in self._unsent:
            self._queue_whole_list(peer)
        self._update_peers()
        return not self._unsent.get(peer) and peer not in self._sending_to

    def _update_peers(self) -> None:
        """Start sending each linked peer the entries that it may lack."""
        requests = self._hub.peer_requests
        if requests is None:
            return
        for peer, keys in list(self._unsent.items()):
            if keys and peer not in self._sending_to:
                sending = start_coroutine(self._send_unsent(requests, peer))
                sending.addErrback(lambda failure: log.failure("sending revocations to another node failed", failure))

    async def _send_unsent(self, requests: PeerRequests, peer: NodeId) -> None:
        """Send a peer its unsent entries. After a failure, the next poll continues."""
        self._sending_to.add(peer)
        try:
            while keys := self._unsent.get(peer):
                batch = [keys.popitem(last=False)[0] for _ in range(min(WRITES_MAX, len(keys)))]
                entries = [entry for key in batch if (entry := self.revocations.get(key)) is not None]
                calls = [requests.call(peer, APPLY, entry, None, REPLICATE_S) for entry in entries]
                results = await DeferredList(calls, consumeErrors=True)
                # As in ``confirm``, a process that is still starting gets the entries from the table.
                failed = [
                    entry.key
                    for entry, (succeeded, result) in zip(entries, results, strict=True)
                    if not succeeded and not result.check(NotFound)
                ]
                if failed:
                    keys.update(dict.fromkeys(failed))  # At the back, one that keeps failing holds up no other.
                    if self._log_throttle.check("send") is not None:
                        log.warn("node {node} has not confirmed the revocations that it may lack; retrying", node=peer)
                    return
        finally:
            self._sending_to.discard(peer)

    async def _save(self) -> None:
        try:
            await self.revocations.save()
        except Unavailable as error:
            if self._log_throttle.check("save") is not None:
                log.warn("saving the revocations failed: {error}", error=str(error))


async def _put(tables: ISynchronizedTables, key: Key, entry: Revocation | None) -> None:
    # A background write would hide the row's changes from this process, including a newer entry of another node.
    await tables.put(TABLE, key.row_name, None if entry is None else msgspec.json.encode(entry))
