"""Checks the guarantees of checkpoints against what a match's players and the table of results have seen.

All times are those of the monotonic clock, which the processes of one machine share.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Iterator
from typing import Final

import msgspec

EVERY_S: Final = 2.0
UNDONE_S_MAX: Final = EVERY_S + 1.0
"""One interval, and the second in which the next checkpoint is written."""


class Receipt(msgspec.Struct):
    """The answer to a move. ``copy`` identifies the instance of the room."""

    move: str
    copy: str
    at_s: float
    pid: int


class Result(msgspec.Struct):
    """A row of the table of results. ``match`` is the ID that ``created`` has chosen."""

    room: str
    moves: list[str]
    ended_s: float
    interruption: str
    match: str = ""


class PlayerRecord(msgspec.Struct):
    """What one player has seen. ``count`` is the number of moves in the latest state.

    With ``is_operator``, the player ends the match with ``room.close``, which was confirmed at ``closed_s``. If the
    room ``was_set_aside`` then, it ends without a final state, because its ``view`` may be what hangs.
    """

    receipts: list[Receipt] = []
    refused: list[str] = []
    rollbacks: int = 0
    winning_moves: list[str] = []
    count: int = 0
    reason: str = ""
    left_s: float = 0.0
    match: str = ""
    is_operator: bool = False
    closed_s: float = math.inf
    was_set_aside: bool = False


def find_violations(players: list[PlayerRecord], results: list[Result], *, has_crash: bool, is_full: bool) -> list[str]:
    """Return what is wrong with one match that has ended."""
    # A paused node may carry out a creation that has been repeated elsewhere. Nobody may play in that other match.
    match = players[0].match
    if any(result.match != match and result.moves for result in results):
        return [f"another match with its name was played: {results}"]
    results = [result for result in results if result.match == match]
    if not results:
        return ["its closed() has stored no result"]
    copies: dict[str, list[Receipt]] = defaultdict(list)
    for receipt in sorted((each for player in players for each in player.receipts), key=lambda each: each.at_s):
        copies[receipt.copy].append(receipt)

    # A final state that found no space is lost in a crash. The players must then not have seen it either.
    excused = ("unsaved",) if has_crash and is_full else ()
    expected = "operator" if players[0].is_operator else ""
    result = results[0]
    problems = [
        *_check_results(results, expected, excused),
        *_check_copies(list(copies.values()), result, has_crash),
    ]
    for player in players:
        problems += _check_player(player, result, list(copies.values()))
    return problems


def _check_results(results: list[Result], expected: str, excused: tuple[str, ...]) -> Iterator[str]:
    first = results[0]
    if first.interruption not in (expected, *excused):
        yield f"it was cut short: {first.interruption}"
    if any(result != first and result.interruption not in excused for result in results):
        yield f"it has different results: {results}"
    if len(set(first.moves)) < len(first.moves):
        yield "a move was applied twice"


def _check_copies(copies: list[list[Receipt]], result: Result, has_crash: bool) -> Iterator[str]:
    for earlier, later in itertools.pairwise(copies):
        if later[0].at_s < earlier[-1].at_s:
            yield "two copies accepted moves"
    for receipts in copies:
        if 0 < result.ended_s < receipts[-1].at_s:
            yield "it accepted a move after it had finished"
        undone = [receipt for receipt in receipts if receipt.move not in result.moves]
        if undone and not has_crash:
            yield f"{len(undone)} moves were lost without a crash"
        elif undone and receipts[-1].at_s - undone[0].at_s > UNDONE_S_MAX:
            yield f"a crash undid {receipts[-1].at_s - undone[0].at_s:.1f} s of play"


def _check_player(player: PlayerRecord, result: Result, copies: list[list[Receipt]]) -> Iterator[str]:
    if not set(player.refused).isdisjoint(result.moves):
        yield "a refused move was applied"
    if any(receipt.at_s > player.closed_s for receipt in player.receipts):
        yield "it accepted a move after room.close was confirmed"
    if any([move] != result.moves[-1:] for move in player.winning_moves):
        yield "a player saw an end that was undone"
    if player.reason == "closed" and not player.was_set_aside and player.count != len(result.moves):
        yield "a player's final state differs from the result"
    if player.reason not in ("closed", "lost") or player.left_s < result.ended_s:
        yield f"a player's seat ended early or not at all: {player.reason!r}"

    if player.receipts and not player.rollbacks:
        first, last = player.receipts[0], player.receipts[-1]
        witnessed = (each for receipts in copies for each in receipts if first.at_s <= each.at_s <= last.at_s)
        if any(each.copy != last.copy and each.move not in result.moves for each in witnessed):
            yield "a player was not told that play went back"
