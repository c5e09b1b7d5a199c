"""Compares a program's view with the node's, once the faults of its sequence have ended.

Each comparison yields the kind and the details of each difference. It is repeated until it finds none, so only a
difference that outlasts the patience is a problem.
"""

import asyncio
import time

from relay import errors
from relay.test.interop.client.model.promises import CALLS, PROMISES, channel_of, may_change_user

FIRST_PAUSE_S = 0.1
PAUSE_S_MAX = 3
MARKER = 0
"""A value that no tick has. Once it is in a history, so is everything that the node had accepted before it."""


class Examination:
    """The checks at the end of one sequence."""

    def __init__(self, player, patience_s):
        self._player = player
        self._program = player.program
        self._deployment = player.deployment
        self._patience_s = patience_s
        self._queue = f"{player.name}.queue"
        self._session = None
        self._began_at = player.program.tick()

    async def find_problems(self):
        """Return the details of each kind of problem."""
        problems = await self._compare_with_node()
        program = self._program
        if program.is_closed and not program.sent("close") and not program.connection.is_aborted:
            return {"the client closes by itself": (program.connection, program.connection.values("closed"))}
        for promise in PROMISES:
            problems.update(promise(self._player))
        return problems

    async def _compare_with_node(self):
        # 1. Handlers are still running, so the node must still have their jobs, and no calls but theirs.
        problems = await self._converge(self._compare_holdings, self._compare_running_jobs, self._find_missing_events)
        self._player.release_handlers()

        # 2. All work ends, and what the program holds still works.
        for comparisons in (
            [self._find_unsettled],
            [self._probe_subscriptions, self._probe_procedure, self._compare_jobs, self._compare_publications],
        ):
            problems = problems or await self._converge(*comparisons)

        # 3. Only the end of the session shows its will.
        if not problems and self._program.sent("set_will"):
            if not self._program.is_closed:
                await self._player.take_step("lose")
            await self._deployment.publish(f"{self._player.name}.will", MARKER)
            problems = await self._converge(self._compare_will)
        return problems

    async def _converge(self, *comparisons):
        deadline = time.monotonic() + self._patience_s
        pause_s = FIRST_PAUSE_S
        while True:
            is_last_attempt = time.monotonic() > deadline
            differences = {kind: details for compare in comparisons async for kind, details in compare()}
            if not differences or is_last_attempt:
                return differences
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, PAUSE_S_MAX)

    async def _run(self, op, **arguments):
        request = self._program.send(op, **arguments)
        await self._program.wait(lambda: not request.is_pending, self._patience_s)
        return request

    def _held(self, op):
        return [] if self._program.is_closed else self._program.held(op)

    async def _show_session(self):
        """Return the node's view of the client's session after a round trip, or None if that fails."""
        if not self._program.is_connected or not self._program.connection.has_succeeded:
            return None
        self._session = (await self._run("session")).result
        # Without this, the views could agree only because a stray request has not arrived yet.
        round_trip = await self._run("publish", name="round_trip", value=MARKER)
        if not round_trip.has_succeeded:
            return None
        try:
            return await self._deployment.operate("session.show", session=self._session)
        except errors.NotFound:
            return None

    async def _compare_holdings(self):
        program = self._program
        if program.is_closed:
            remaining = self._player.told_of_close & {each["session"] for each in await self._player.list_sessions()}
            if remaining:
                yield "a session outlives its closed client", remaining
            return

        pending = [request for request in program.pending() if request.op not in (*CALLS, "answer")]
        shown = await self._show_session()
        if shown is None:
            yield "the client does not come back", program.connection.values("notice")
            return
        if pending:
            yield f"{pending[0].op} never settles", pending
            return

        is_consuming = program.sent("consume") and await self._deployment.is_consuming(self._session, self._queue)
        on_node = {
            "subscribe": set(shown["channels"]),
            "provide": set(shown["procedures"]),
            "consume": {self._queue} if is_consuming else set(),
        }
        for op, names in on_node.items():
            wanted = {handle.name for handle in program.held(op)}
            if names - wanted:
                yield f"only the node holds: {op}, {self._describe_end(op, names - wanted)}", program.sent(op)
            if wanted - names:
                yield f"only the program holds: {op}", program.held(op)
        if shown["calls"] > sum(call.is_pending for call in program.sent(*CALLS)):
            yield "only the node holds: call", program.sent(*CALLS)

        for difference in self._compare_identity(shown["session"]):
            yield difference
        for compare in (self._compare_info, self._compare_seats):
            async for difference in compare():
                yield difference

    async def _compare_seats(self):
        joins = self._program.sent("join_room")
        if not joins:
            return
        present = set(await self._deployment.list_players(joins[0].name))
        wanted = {join.value for join in self._program.held("join_room")}
        if present - wanted:
            yield "only the node holds: join_room", present - wanted
        if wanted - present:
            yield "only the program holds: join_room", wanted - present

    def _describe_end(self, op, names):
        """Say how the program gave up a name, which tells the causes of stray holdings apart."""
        joins = [join for join in self._program.sent(op) if join.name in names and not join.is_not_done]
        if joins and joins[-1].error is not None:
            return f"after error {joins[-1].error['code']}"
        return "after its end"

    def _compare_identity(self, session):
        program = self._program
        if "token-function" in self._player.sequence:
            if session["user"] not in self._possible_users(program.tick()):
                yield "the session has the wrong user", session["user"]
            return
        logins = program.possible_values(program.sent("bind", "refresh"), [program.connection.meaning])
        if (session["user"], session["token"]) not in logins:
            wrong = "token" if session["user"] in {login.user for login in logins} else "user"
            yield f"the session has the wrong {wrong}", (session["user"], session["token"], logins)

    def _possible_users(self, tick):
        """Return the users for whom the program may have been acting at a tick."""
        binds = [bind for bind in self._program.sent("bind") if bind.tick < tick]
        users = {login.user for login in self._program.possible_values(binds)}
        if not any(bind.has_succeeded for bind in binds):
            issued = self._player.issuer.login_users
            users.add(next(iter(issued)))  # Requests can precede the first token.
            users.update(user for user, issued_at in issued.items() if issued_at < tick)
        return users

    async def _compare_info(self):
        program = self._program
        channel = f"{self._player.name}.log"
        possible = set()
        handles = [handle for handle in program.held("subscribe") if handle.name == channel]
        if handles and program.language in ("asyncio", "twisted"):
            # The info of a listener that has left remains if the node refuses the update.
            others = [each for each in program.sent("subscribe") if each.name == channel and each not in handles]
            handles += [each for each in others if each.left_at > handles[0].tick]
        for handle in handles:
            changes = [each for each in program.sent("set_info") if each.arguments["handle"] == handle.tick]
            possible |= program.possible_values([handle, *changes])
        if possible:
            for member in await self._deployment.members(channel):
                if member.session == self._session and member.info not in possible:
                    yield "the member has the wrong info", (member.info, possible)

    async def _list_jobs(self):
        """Return the values of the jobs that the queue still has."""
        if not self._player.jobs:
            return set()
        offsets = {job["offset"] for job in await self._deployment.list_queue("jobs", self._queue)}
        return {value for value, offset in self._player.jobs.items() if offset in offsets}

    async def _compare_running_jobs(self):
        for value in self._player.jobs.keys() - await self._list_jobs():
            attempts = [event for event in self._program.events("job") if event.value == value]
            successes = [attempt for attempt in attempts if attempt.answer in ("return", "ack", "renew")]
            if not successes:
                yield "a job is lost", value
            elif all(self._has_outlived_session(attempt, attempts) for attempt in successes):
                yield "a dead session's handler acknowledges a job", value

    def _has_outlived_session(self, attempt, attempts):
        """Return whether a job was delivered in a later session before this attempt at it finished."""
        return any(other.session > attempt.session and other.tick < attempt.answered_at for other in attempts)

    async def _find_missing_events(self):
        for subscription in self._held("subscribe"):
            fed = self._player.fed[channel_of(subscription)]
            if not fed or fed[-1] in subscription.values("event") or subscription.name.endswith("*"):
                continue
            if fed[-1] > subscription.settled_at:
                yield "events are missing", (subscription, fed)
            elif subscription.arguments["replay"]:
                yield "a subscription lacks the history that it asked for", (subscription, fed)

    async def _find_unsettled(self):
        for request in self._program.pending():
            yield f"{request.op} never settles", request
        if not self._program.is_closed:  # A client that was closed offline leaves a session behind.
            for call in self._player.incoming_calls:
                if not call.task.done():
                    yield "a call to the program is never answered", call.value

    async def _probe_subscriptions(self):
        def find_silent():
            return [each for each in self._held("subscribe") if max(each.values("event"), default=0) < self._began_at]

        if find_silent():
            await self._player.feed()
            if not await self._program.wait(lambda: not find_silent(), PAUSE_S_MAX):
                yield "a subscription gets no events", find_silent()

    async def _probe_procedure(self):
        def has_answered():
            return any(call.replies and call.value["tick"] > self._began_at for call in self._player.incoming_calls)

        if self._held("provide") and not has_answered():
            await self._player.ask()
            if not await self._program.wait(has_answered, PAUSE_S_MAX):
                yield "a registration answers no calls", self._player.incoming_calls[-1].error

    async def _compare_jobs(self):
        if not self._held("consume"):
            return
        if max(self._player.jobs, default=0) < self._began_at:
            await self._player.enqueue()
        remaining = await self._list_jobs()
        if remaining:
            yield "a consumer leaves jobs undone", remaining

    async def _compare_publications(self):
        channel = f"{self._player.name}.own"
        requests = {each.value: each for each in self._program.sent("publish") if each.name == channel}
        if not requests:
            return
        events = await self._deployment.history(channel)
        stored = [requests[event.value] for event in events]
        for request in requests.values():
            is_confirmed = request.has_succeeded and not request.arguments["no_ack"]
            if is_confirmed and request not in stored:
                yield "a confirmed publication is lost", request
            if stored.count(request) > (0 if request.is_not_done else 1):
                yield "a publication is stored twice, or although it was not done", request
        for index, (event, request) in enumerate(zip(events, stored, strict=True)):
            if event.sender_user not in self._possible_users(request.tick):
                yield "a publication goes out under another user's name", (request, event.sender_user)
            if request.has_succeeded and any(self._program.precedes(request, other) for other in stored[:index]):
                yield "publications are out of order", stored

    async def _compare_will(self):
        program = self._program
        events = await self._deployment.history(f"{self._player.name}.will")
        if program.is_closed:
            if any(event.sender_session in self._player.told_of_close for event in events):
                yield "a will is published after close", [event.value for event in events]
            return

        possible = program.possible_values(program.sent("set_will"), [None])
        if may_change_user(self._player) and errors.Unauthenticated.code in program.connection.values("notice"):
            possible.add(None)  # The client has reported that it discarded the previous user's will.
        published = [event.value for event in events if event.sender_session == self._session] or [None]
        if len(published) > 1 or published[0] not in possible:
            yield "the session has the wrong will", (published, possible)
