"""Plays checkpointed matches. Of three nodes, the last is only a gate."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections import defaultdict
from functools import partial
from typing import Any, Final

import msgspec

from relay.client.aio import Client
from relay.client.rooms import JoinedRoom
from relay.errors import RelayError
from relay.test.campaigns.faults.clients import CLIENT, patiently
from relay.test.campaigns.faults.deployment import Deployment
from relay.test.campaigns.faults.key_groups import GROUPS
from relay.test.campaigns.faults.match_ledger import PlayerRecord, Receipt, Result, find_violations
from relay.test.campaigns.faults.workload import SHOWN_MAX, SITES, Workload
from relay.test.support.polling import holds_within

GAME_MODULE: Final = "relay.test.campaigns.faults.match_game"
RELEASES: Final = (f"{GAME_MODULE}:FirstRelease", f"{GAME_MODULE}:SecondRelease")
GROUP: Final = "matches"
GROUP_BYTES: Final = 500_000
LONG_MATCHES: Final = 4
SHORT_MOVES: Final = 4
MOVE_EVERY_S: Final = 0.25


class Matches(Workload):
    """Runs long matches that span a fault, and a series of short ones. It is idle in the rounds of other faults.

    Attributes:
        long_players: The players of the long matches.
        has_crash: Whether this round's fault may undo moves.
        is_full: Whether it fills the checkpoints' key group.
    """

    def __init__(self, deployment: Deployment) -> None:
        super().__init__(deployment)
        self.long_players: list[PlayerRecord] = []
        self.has_crash = self.is_full = False
        self._table = deployment.folder / "results"
        self._numbers = itertools.count()
        self._players: dict[str, list[PlayerRecord]] = defaultdict(list)
        self._games: list[asyncio.Task[None]] = []
        self._is_ending = False

    async def prepare(self) -> dict[str, Any]:
        self._table.touch()
        if "peers" in self.deployment.parts:
            *_, gate = self.deployment.nodes.values()
            gate.change["rooms"] = {"rooms_max": 0}
        return {
            "rooms": {"classes": [RELEASES[0]], "key_group": GROUP},
            "key_groups": [*GROUPS, {"name": GROUP, "bytes_max": GROUP_BYTES}],  # This list replaces theirs.
        }

    async def start_playing(self, *, has_crash: bool, is_full: bool = False) -> None:
        """Start the matches. Each long one has a player at every site."""
        self.has_crash = has_crash
        self.is_full = is_full
        self._is_ending = False
        for _ in range(LONG_MATCHES):
            creator, *others = [await self.connect(site, CLIENT) for site in SITES]
            seats = [await patiently(partial(self._create, creator))]
            name = seats[0][0].name
            seats += [await patiently(partial(self._sit_down, client.rooms.join, name)) for client in others]
            self.long_players += [player for _, player in seats]
            self._games += [self.spawn(self._play(room, player)) for room, player in seats]
        for site in SITES:
            self._games.append(self.spawn(self._play_short_matches(await self.connect(site, CLIENT))))

    def resumed_s(self, since_s: float) -> float | None:
        """Return the time by which every long match's players had a move accepted after ``since_s``, or None."""
        players = self.long_players
        times_s = [next((each.at_s for each in player.receipts if each.at_s > since_s), None) for player in players]
        return None if None in times_s else max(times_s)

    async def _create(self, client: Client) -> tuple[JoinedRoom, PlayerRecord]:
        create = partial(client.rooms.create, properties={"results": str(self._table)})
        return await self._sit_down(create, f"match.m{next(self._numbers)}")

    async def _sit_down(self, join, name: str) -> tuple[JoinedRoom, PlayerRecord]:
        player = PlayerRecord()

        def on_state(state):
            player.count = state["count"]
            player.match = state["match"]

        def on_event(event, value):
            if event == "$rollback":
                player.rollbacks += 1
            else:
                player.winning_moves.append(value)

        def on_left(reason):
            player.reason = reason
            player.left_s = time.monotonic()

        room = await join(name, on_state=on_state, on_event=on_event, on_left=on_left)
        self._players[name].append(player)
        return room, player

    async def _play_short_matches(self, client: Client) -> None:
        closes_by_operation = itertools.cycle((False, True, False))
        while not self._is_ending:
            try:
                room, player = await self._create(client)
            except RelayError:
                self.counts["creations_refused"] += 1
                await asyncio.sleep(4 * MOVE_EVERY_S)
            else:
                player.is_operator = next(closes_by_operation)
                if player.is_operator:
                    self.spawn(self._close_as_operator(client, room, player))
                await self._play(room, player, is_short=True)

    async def _close_as_operator(self, client: Client, room: JoinedRoom, player: PlayerRecord) -> None:
        """Close a room while its player keeps moving."""
        while not room.reason:
            await asyncio.sleep(SHORT_MOVES * MOVE_EVERY_S)
            try:
                await client.call("$admin.room.close", {"room": room.name})
            except RelayError:
                self.counts["closes_failed"] += 1
            else:
                player.closed_s = time.monotonic()
                player.was_set_aside = self.has_crash and self._has_been_set_aside(room.name)
                self.counts["closes"] += 1
                return

    def _has_been_set_aside(self, name: str) -> bool:
        return any(f"the room {name} is not resumed" in node.log for node in self.deployment.nodes.values())

    async def _play(self, room: JoinedRoom, player: PlayerRecord, is_short: bool = False) -> None:
        while not room.reason:
            move = str(next(self._numbers))
            is_due = self._is_ending or (is_short and len(player.receipts) >= SHORT_MOVES)
            is_last = is_due and not player.is_operator
            try:
                player.receipts.append(msgspec.convert(await room.ask(move, is_last), Receipt))
            except RelayError as error:
                if error.outcome == "not_done":
                    player.refused.append(move)
            await asyncio.sleep(MOVE_EVERY_S)

    async def end(self) -> list[str]:
        if not self._games:
            return []
        self._is_ending = True
        await asyncio.wait(self._games, timeout=self.options.patience)
        await holds_within(self.options.patience, lambda: self._players.keys() <= self._read_results().keys())

        results = self._read_results()
        problems = []
        for name, players in self._players.items():
            violations = find_violations(players, results[name], has_crash=self.has_crash, is_full=self.is_full)
            problems += [f"{name}: {violation}" for violation in violations]
            self.counts["namesakes"] += sum(result.match != players[0].match for result in results[name])
            kept = {move for result in results[name][:1] for move in result.moves}
            answered = {receipt.move for player in players for receipt in player.receipts}
            rollbacks = sum(player.rollbacks for player in players)
            self.counts.update(matches=1, moves=len(answered), undone=len(answered - kept), rollbacks=rollbacks)
        self._players.clear()
        self._games.clear()
        self.long_players.clear()
        if not problems:
            problems = await self.converge(partial(self._close_abandoned_rooms, await self.connect(0, CLIENT)))
        return problems[:SHOWN_MAX]

    async def _close_abandoned_rooms(self, client: Client) -> list[str]:
        """Close the rooms whose creators got no answer, and name those that were still there.

        They would otherwise hold their seats through later rounds, and add up the crashes of unrelated faults.
        """
        try:
            names = [row["room"] for row in (await client.call("$admin.room.list", {})).value["rooms"]]
            for name in names:
                await client.call("$admin.room.close", {"room": name})
                self.counts["abandoned"] += 1
        except RelayError as error:
            return [f"an abandoned room cannot be closed: {error}"]
        return [f"{name} is still there after room.close" for name in names]

    def _read_results(self) -> dict[str, list[Result]]:
        *lines, _unfinished = self._table.read_bytes().split(b"\n")
        results = defaultdict(list)
        for line in lines:
            result = msgspec.json.decode(line, type=Result)
            results[result.room].append(result)
        return results
