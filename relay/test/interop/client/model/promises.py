"""What must be true of a sequence's record at any time. Each check yields the kind and details of each breach."""

import itertools
import math

from relay import errors
from relay.test.interop.client.model.program import LEAVES

REPLAYS_FROM_START = ("since", "last", "since_time")
CALLS = ("call", "call_stream")
RESTORED = ("subscribe", "provide", "consume")
"""The joins that, like their leaves, do not fail with a lost session."""


def channel_of(subscription):
    return subscription.name.replace("*", "a")


def has_taken(player, before, *words):
    return any(player.taken.get(word, math.inf) < before for word in words)


def may_change_user(player, before=math.inf):
    return has_taken(player, before, "switch_user", "bind", "bind:back")


def may_expire(player, request):
    """Return whether a subscription token may have expired on its way, or without a function that replaces it."""
    count = sum(question.request.op == "subscribe" for question in player.issuer.short_tokens)
    replaces_first = request.has_succeeded and request.arguments.get("asks_token")
    return count > (1 if replaces_first else 0)


def may_overhear(player, pattern):
    """Return whether a pattern may get older events that were on their way to its node or to another subscription.

    A node of a cluster can learn of a publication after its confirmation. Events for another subscription reach the
    pattern if that one came first, or was given up, or if the pattern was restored in a new session.
    """
    program = player.program
    others = [
        each for each in program.sent("subscribe") if each is not pattern and each.name.startswith(pattern.name[:-1])
    ]
    first_event = next(event for event in pattern.events if event.kind == "event")
    if player.deployment.is_cluster and all(first_event.tick < each.tick for each in others):
        return True  # No other subscription had been requested, so this was no replay.
    is_undisturbed = all(
        each.tick > pattern.settled_at and each.has_succeeded and not each.has_ended for each in others
    )
    return not is_undisturbed or program.session_count > 1


def awaits_last_value(program, subscription):
    """Return whether a subscription asks for the last value, or shares its name with an unanswered one that does."""
    return any(
        each.name == subscription.name
        and each.arguments["replay"] == "retained"
        and each.tick <= subscription.tick < each.settled_at
        for each in program.sent("subscribe")
    )


def check_answers(player):
    """Each result, progress report and error belongs to its own call, in both directions."""
    program = player.program
    for call in program.sent(*CALLS):
        expected = call.value if call.op == "call" else [call.value] * 2
        if call.has_succeeded and call.result != expected:
            yield "a call gets another call's answer", (call, call.result)

    for call in player.incoming_calls:
        handlers = [event for event in program.events("called") if event.value == call.value]
        answers = list(call.replies)
        if isinstance(call.error, errors.ApplicationError):
            answers.append(call.error.data)
        if any(answer != call.value for answer in answers):
            yield "a call gets another call's answer", (call.value, answers)
        elif call.task.done() and not call.task.cancelled() and call.error is None:
            if len(answers) != (2 if call.value["streams"] else 1):
                yield "a call gets the wrong number of replies", (call.value, answers)
        elif call.error is not None and call.error.outcome == "not_done" and handlers:
            yield "a call that ran is reported as not done", (call.value, call.error)
        elif call.error is not None and call.error.code in (errors.RelayError.code, errors.Cancelled.code):
            yield "a call fails although its handler did not", (call.value, call.error)
        if len(handlers) > 1:
            yield "a call runs twice", call.value


def check_events(player):
    """A listener gets a channel's events once and in order, from where it asked to begin."""
    for subscription in player.program.sent("subscribe"):
        received = subscription.values("event")
        fed = player.fed[channel_of(subscription)]
        if not received:
            continue
        replay = subscription.arguments["replay"]
        if subscription.name.endswith(".topic.a") and awaits_last_value(player.program, subscription):
            # An event that was on its way to a pattern can precede the reply, and then comes again as the last value.
            received = [value for value, _ in itertools.groupby(received)]
        missed = [value for value in fed if value < received[-1] and value not in received]
        details = subscription, received, fed
        if received != sorted(set(received)):
            yield "events are repeated or out of order", details
        elif subscription.name.endswith("*"):
            # A pattern recovers only the channels that it has already heard from.
            if any(value > received[0] for value in missed):
                yield "events are missing", details
            elif received[0] < subscription.tick and not may_overhear(player, subscription):
                yield "a pattern gets another subscription's replay", details
        elif any(value > min(received[0], subscription.settled_at) for value in missed):
            yield "events are missing", details
        elif missed and replay in REPLAYS_FROM_START:
            yield "a subscription lacks the history that it asked for", details


def check_handlers(player):
    """A handler gets nothing that was sent after its join had failed, or its leave had returned."""
    program = player.program
    for join in program.sent(*LEAVES):
        ends = [leave.settled_at for leave in program.sent(LEAVES[join.op]) if leave.tick == join.left_at]
        if join.error is not None:
            ends.append(join.settled_at)
        sent_at = [*join.values("event"), *join.values("job"), *(value["tick"] for value in join.values("called"))]
        if ends and sent_at and max(sent_at) > min(ends):
            yield f"a handler runs after its end: {join.op}", join


def possible_refusals(player, request, tick):
    """Return the errors with which the node may refuse or end something, given the steps before ``tick``."""
    possible = []
    if request.op in (*LEAVES, "set_info", "unsubscribe") and has_taken(player, tick, "refresh:narrow"):
        possible.append(errors.Denied)
    if request.op in ("subscribe", "set_info", "unsubscribe"):
        if has_taken(player, tick, "evict"):
            possible.append(errors.Denied)
        if has_taken(player, tick, "subscribe:token") and may_change_user(player, tick):
            possible += [errors.Denied, errors.Unauthenticated]  # The subscription's token names its user.
        if may_expire(player, request):
            possible.append(errors.Expired)
    return possible


def possible_errors(player, request):
    """Return the errors for which the sequence has given a request a reason."""
    program = player.program
    tick = request.settled_at
    possible = possible_refusals(player, request, tick)
    if "hasty" in player.sequence:
        possible.append(errors.DeadlineExceeded)
    if request.is_aborted:
        possible.append(errors.Cancelled)
    if program.is_closed:
        possible.append(errors.ConnectionClosed)
    if player.deployment.is_cluster or has_taken(player, tick, "restart"):
        possible += [errors.Unavailable, errors.NoProvider, errors.ProviderLost]

    if request.op in ("bind", "refresh") and any(event.tick > request.tick for event in program.events("connected")):
        possible.append(errors.Unavailable)  # The node checks a token only while the session has a connection.
    if request.op == "join_room":
        possible += [errors.NotFound, errors.Conflict, errors.Gone]  # The model does not follow which rooms exist.
    if request.op in RESTORED:
        rivals = [other for other in program.sent(request.op) if other is not request and other.name == request.name]
        if any(may_hold_name(program, other, request) for other in rivals):
            possible += [errors.Conflict, errors.ConfigError]
    elif request.op not in map(LEAVES.get, RESTORED):
        if any(event.tick > request.tick for event in program.events("session")[1:]):
            possible.append(errors.ConnectionClosed)
        if may_change_user(player, tick):
            possible += [errors.Unauthenticated, errors.Denied]
    if request.op == "set_info" and (program.requests[request.arguments["handle"]].has_ended or program.is_closed):
        possible += [errors.NotFound, errors.ConnectionClosed, errors.Cancelled]
    if request.op in ("subscribe", "set_info", "unsubscribe") and possible_refusals(player, request, tick):
        possible.append(errors.Cancelled)  # The node has ended the subscription while it was reading the history.
    if request.op == "unregister" and program.language == "javascript":
        registration = program.requests[request.arguments["handle"]]
        is_replaced = program.sent("provide")[-1] is not registration
        if registration.left_at < request.tick or registration.values("ended") or is_replaced:
            possible.append(errors.NotFound)  # The other clients ignore a leave of something that has ended.
    return possible


def may_hold_name(program, other, join):
    """Return whether another join of the same name may have been in effect when ``join`` was made."""
    leaves = [leave for leave in program.sent(LEAVES[other.op]) if leave.tick == other.left_at]
    has_failed = other.error is not None and other.settled_at < join.tick
    has_left = any(program.precedes(leave, join) for leave in leaves)
    return not (has_failed or has_left or program.precedes(join, other))


def check_errors(player):
    """A request fails, and a handle ends, only for a reason that the sequence has given."""
    program = player.program
    for request in program.requests.values():
        if request.error is not None and request.op != "connect":
            code = request.error["code"]
            if code not in [error.code for error in possible_errors(player, request)]:
                yield f"{request.op} fails without a reason: error {code}", request

    for end in program.events("ended"):
        join = end.request
        possible = [error.code for error in possible_refusals(player, join, end.tick)]
        if has_taken(player, end.tick, "restart") or may_change_user(player, end.tick):
            possible += ["lost", "expired", "closed"]  # A room is kept only in memory, and a seat only for its user.
        if len(program.sent("join_room")) > 1:
            possible.append("replaced")
        if join.has_succeeded and end.tick < min(join.left_at, program.closed_at) and end.value not in possible:
            yield f"{join.op} ends without a reason: error {end.value}", join


def check_closed_client(player):
    """Closing fails a request with the outcome ``not_done`` if it comes too late, or was never sent."""
    program = player.program
    closed_at = min((close.settled_at for close in program.sent("close")), default=math.inf)
    for request in program.sent(*LEAVES, *CALLS, "publish", "bind", "refresh", "set_will"):
        if request.tick > closed_at and not (request.is_pending or request.is_not_done or request.is_aborted):
            yield f"a closed client does not refuse {request.op}", request

    changes = program.events("connected")
    if changes and not changes[-1].value:
        for request in program.sent(*CALLS, "publish"):
            was_closed = request.error is not None and request.error["code"] == errors.ConnectionClosed.code
            if request.tick > changes[-1].tick and was_closed and not request.is_not_done:
                yield "closing gives an unsent request an unknown outcome", request


PROMISES = (check_answers, check_events, check_handlers, check_errors, check_closed_client)
