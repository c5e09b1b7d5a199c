"""Draws sequences of steps.

A sequence is a tuple of words. ``subscribe:last`` calls ``Player.subscribe("last")``. While the network works, an
operation is awaited before the next step, unless its word ends with ``&``. A step that does not apply is skipped, so
every part of a sequence is a sequence too.
"""

import random

SETTINGS = {
    "hasty": 0.3,  # Requests time out after a second. Otherwise they never do.
    "watchful": 0.1,  # A short heartbeat lets the client notice a half-open link by itself.
    "token-function": 0.4,  # The login uses a token function instead of a fixed token.
    "short-tokens": 0.2,  # Token functions return tokens that last for a few seconds.
    "early": 0.2,  # The steps begin between the first hello and its welcome.
}
"""The words that apply to a whole sequence, and their probabilities."""

WEIGHTS = {"channels": 3, "overlaps": 2, "procedures": 2, "queues": 2, "rooms": 1, "requests": 1, "identity": 2}
"""The subjects, and how often each is drawn."""

OPERATIONS = {
    "channels": """subscribe subscribe:since subscribe:last subscribe:since_time subscribe:retained subscribe:pattern
        subscribe:token unsubscribe unsubscribe unsubscribe:newest unsubscribe:ended set_info set_info:ended""",
    "overlaps": """subscribe:pattern subscribe:pattern subscribe:topic subscribe:topic:last subscribe:topic:since
        subscribe:topic:retained unsubscribe unsubscribe:newest""",
    "procedures": "register register register unregister unregister:ended",
    "queues": "consume consume consume consume stop stop stop:ended",
    "rooms": "join_room join_room join_room:join join_room:create leave_room leave_room leave_room:ended",
    "requests": "publish publish:no_ack call call call:stream",
    "identity": "bind bind:back refresh refresh refresh:narrow will will will:none publish publish:no_ack",
}
"""What the program does, by subject."""
OPERATION_NAMES = {word.partition(":")[0] for words in OPERATIONS.values() for word in words.split()}

EVENTS = {
    "channels": "feed feed feed feed evict expire log_out abort",
    "overlaps": "feed feed feed abort",
    "procedures": "ask ask ask ask:stream ask:stream hang_up answer answer:raise abort",
    "queues": "enqueue enqueue enqueue enqueue work work:raise work:ack work:nack work:release work:renew abort",
    "rooms": "abort",
    "requests": "reply abort abort chatter",
    "identity": "switch_user demand_token expire abort",
}
"""What other clients, an operator and the program's own handlers do, by subject."""

OPENINGS = {
    "channels": "feed",
    "overlaps": "feed subscribe:pattern feed",
    "procedures": "register ask",
    "queues": "consume enqueue",
}
"""Steps that give the faults something to break. Half of the sequences on a subject begin with them."""

FAULTS = ("cut", "cut:client", "half_open", "half_open:to_client", "half_open:to_node", "lose", "lose")
REPAIRS = ("recover", "recover", "recover", "reconnect:hello", "reconnect:welcome")
ENDINGS = ("close", "close:release", "close:drain")
WORDS = {*SETTINGS, *FAULTS, *REPAIRS, *ENDINGS, "time_out", "restart"}
WORDS.update(word for words in (*OPERATIONS.values(), *EVENTS.values()) for word in words.split())


def parse(word):
    """Return a word's method name, its arguments, and whether to wait for the operation."""
    name, *arguments = word.removesuffix("&").split(":")
    return name, arguments, not word.endswith("&")


def draw(seed, restart_share):
    """Return the sequence of a seed. It keeps to a few subjects, so that its steps meet each other."""
    rng = random.Random(seed)
    settings = [name for name, share in SETTINGS.items() if rng.random() < share]
    subjects = sorted(set(rng.choices(list(WEIGHTS), WEIGHTS.values(), k=rng.randint(1, 3))))
    operations = [word for subject in subjects for word in OPERATIONS[subject].split()]
    events = [word for subject in subjects for word in EVENTS[subject].split()]

    def activity(most):
        words = rng.choices(operations + events, k=rng.randint(0, most))
        return [word + "&" if word in operations and rng.random() < 0.3 else word for word in words]

    steps = [word for subject in subjects if rng.random() < 0.5 for word in OPENINGS.get(subject, "").split()]
    steps += activity(5)
    for _ in range(rng.randint(1, 3)):
        for fault in rng.choices(FAULTS, k=rng.randint(1, 2)):
            steps += [fault, *activity(4)]
            if {"hasty", "watchful"} & set(settings) and rng.random() < 0.4:
                steps += ["time_out", *activity(1)]
        steps += [rng.choice(REPAIRS), *activity(5)]

    if rng.random() < 0.2:
        steps[rng.randint(0, len(steps)) :] = [rng.choice(ENDINGS), *activity(3)]
    if rng.random() < restart_share:
        steps.insert(rng.randint(0, len(steps)), "restart")
    return (*settings, *steps)
