"""Draws sequences for a page. Each word names a method of ``PagePlayer``."""

import random

from relay.test.interop.client.model.steps import FAULTS, REPAIRS

SETTINGS = {"hasty": 0.4, "watchful": 0.1, "early": 0.2}
RESTART_SHARE = 0.2
CHANNEL_KINDS = ("subscription", "presence", "history", "replay")
EVENTS = {
    "subscription": ("feed",),
    "presence": ("visit", "change_info"),
    "history": ("feed",),
    "replay": ("feed",),
    "job": ("progress", "progress", "finish"),
    "room": (),
}
"""The kinds of component, and the steps that change what each must show."""
CHANGES = ("unmount", "unmount:newest", "remount", "retarget", "retarget:newest")
WORDS = {*SETTINGS, *FAULTS, *REPAIRS, *CHANGES, "settle", "time_out", "restart"}
WORDS.update(word for kind, events in EVENTS.items() for word in (f"mount:{kind}", *events))


def draw(seed):
    """Return the sequence of a seed. It keeps to three kinds of component, so that its steps meet each other."""
    rng = random.Random(seed)
    settings = [name for name, share in SETTINGS.items() if rng.random() < share]
    kinds = [*rng.sample(CHANNEL_KINDS, 2), rng.choice(("job", "room"))]
    mounts = [f"mount:{kind}" for kind in kinds]
    words = [*mounts, *CHANGES, *(event for kind in kinds for event in EVENTS[kind])]

    def activity(most):
        for word in rng.choices(words, k=rng.randint(0, most)):
            yield word
            if rng.random() < 0.5:
                yield "settle"

    steps = [*rng.sample(mounts, rng.randint(1, 3)), *activity(3)]
    for _ in range(rng.randint(1, 3)):
        for fault in rng.choices(FAULTS, k=rng.randint(1, 2)):
            steps += [fault, *activity(4)]
            if {"hasty", "watchful"} & set(settings) and rng.random() < 0.4:
                steps += ["time_out", *activity(2)]
        steps += [rng.choice(REPAIRS), *activity(3)]
    if rng.random() < RESTART_SHARE:
        steps.insert(rng.randint(0, len(steps)), "restart")
    return (*settings, *steps)
