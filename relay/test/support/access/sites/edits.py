"""Derives the next configuration from the current one. Both sites and Crossbar.io routers are nested JSON values."""

import copy
import json
from functools import reduce
from operator import getitem

from relay.test.support.access.sites.world import LENIENT, STRICT

RENAMINGS = (("number-0", "number-1"), (LENIENT, STRICT), (STRICT, LENIENT))
"""Changes of text that replace every secret, or an authorizer, and leave everything else as it is."""


def renamed(configuration, old, new):
    return json.loads(json.dumps(configuration).replace(old, new))


def _parent_of(configuration, path):
    return reduce(getitem, path[:-1], configuration)


def grafted(configuration, donor, path):
    """Return ``configuration`` with what ``donor`` has at ``path``. If it lacks the section, it gets all of that."""
    result = copy.deepcopy(configuration)
    target = result
    for key in path[:-1]:
        if key not in target:
            target[key] = donor[key]
            return result
        target, donor = target[key], donor[key]
    if path[-1] in donor:
        target[path[-1]] = donor[path[-1]]
    else:
        target.pop(path[-1], None)
    return result


def without(configuration, path):
    result = json.loads(json.dumps(configuration))  # Unlike deepcopy, this separates values that are shared.
    del _parent_of(result, path)[path[-1]]
    return result


def find_grants(value, is_grant, path=()):
    """Yield the path of each value for which ``is_grant(path, value, parent)`` holds."""
    if isinstance(value, dict | list):
        for key, child in value.items() if isinstance(value, dict) else enumerate(value):
            if is_grant((*path, key), child, value):
                yield (*path, key)
            yield from find_grants(child, is_grant, (*path, key))
