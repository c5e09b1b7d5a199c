"""Counts the objects that a process keeps, and describes the reference cycles that it has dropped."""

import functools
import gc
import os
import sys
import threading
import weakref
from asyncio import TimerHandle
from collections import Counter, deque
from itertools import chain
from types import FrameType, FunctionType, MethodType, TracebackType

CONTAINERS = (dict, list, set, deque)
LRU_CACHE = type(functools.lru_cache(len))


class Census:
    """A context manager that turns the collector off, and observes the objects that are created within it.

    Args:
        caches: The attributes whose contents are not counted, each as ``Class.attribute`` or ``module.name``.
    """

    def __init__(self, caches):
        self._caches = caches

    def __enter__(self):
        self._was_enabled = gc.isenabled()
        gc.disable()
        gc.freeze()  # This hides the older objects, which would take most of the time.
        self.count()  # This fills the caches that counting itself uses.
        return self

    def __exit__(self, *_):
        gc.unfreeze()
        if self._was_enabled:
            gc.enable()

    def count(self):
        """Return the numbers of objects by type, of items by container, of descriptors and of threads.

        Timers are objects too. Items are counted because the collector does not know of strings and numbers.
        """
        gc.collect()
        sizes, caches = self._survey()
        cached = _owned_by(caches)

        counts = _Counts(descriptors=len(os.listdir("/dev/fd")), threads=threading.active_count())
        counts.update(
            type(each).__qualname__ for each in gc.get_objects() if id(each) not in cached and _is_counted(each)
        )
        for name, key, size in sizes:
            if key not in cached and not name.endswith(".bucket"):  # Timers share their buckets by chance.
                counts[f"items in {name}"] += size
        return counts

    def _survey(self):
        """Return the name, ID and size of each container, and the caches."""
        sizes = []
        # An event loop discards its cancelled timers in batches.
        caches = [each for each in gc.get_objects() if type(each) is TimerHandle and each.cancelled()]
        for name, value in chain(_module_variables(), _attributes(gc.get_objects())):
            if name in self._caches or (type(value) is LRU_CACHE and value.cache_info().maxsize is not None):
                caches.append(value)
            elif issubclass(type(value), CONTAINERS):
                sizes.append((name, id(value), _count_items(value)))
        return sizes, caches

    def collect_cycles(self, generation=2):
        """Run the collector, and return a description of each kind of cycle that it has found."""
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect(generation)
        gc.set_debug(0)
        if not gc.garbage:
            return set()
        cycles = set(describe_cycles(gc.garbage))
        gc.garbage.clear()
        gc.collect()
        return cycles


class _Counts(Counter):
    """The result of a count, which a later count leaves out."""


def _is_counted(value):
    if type(value) is weakref.ref:
        return value() is not None  # sqlite3 has one for each cursor, and discards them in batches.
    # The collector stops tracking tuples and dictionaries of plain values at times of its own choosing.
    return type(value) not in (tuple, dict, _Counts)


def _module_variables():
    for name, module in list(sys.modules.items()):
        if name.startswith("relay.") and not name.startswith("relay.test."):
            variables = vars(module).items()
            yield from ((f"{name}.{key}", value) for key, value in variables if not key.startswith("__"))


def _attributes(objects):
    """Yield the name and value of each attribute of those ``objects`` that belong to relay or its frameworks."""
    slots = {cls: _slots_of(cls) for cls in set(map(type, objects)) if _is_inspected(str(cls.__module__))}
    for each in objects:
        cls = type(each)
        if cls in slots:
            for attribute in (*getattr(each, "__dict__", ()), *slots[cls]):
                yield f"{cls.__name__}.{attribute}", getattr(each, attribute, None)


def _is_inspected(module):
    return module.startswith(("relay.", "twisted.internet.", "autobahn.")) and not module.startswith("relay.test.")


def _slots_of(cls):
    return [slot for base in cls.__mro__ for slot in vars(base).get("__slots__", ()) if slot != "__dict__"]


def _count_items(container):
    values = container.values() if isinstance(container, dict) else container
    return len(container) + sum(len(value) for value in values if type(value) in CONTAINERS)


def _owned_by(roots):
    """Return the IDs of ``roots``, and of the objects to which only they lead."""
    owned = set(map(id, roots))
    references = Counter()
    pending = list({id(root): root for root in roots}.values())
    while pending:
        children = gc.get_referents(pending.pop())
        while children:
            holder = [children.pop()]
            key = id(holder[0])
            references[key] += 1
            # The holder and the argument are two further references.
            if key not in owned and references[key] >= sys.getrefcount(holder[0]) - 2:
                owned.add(key)
                pending += holder
    return owned


def describe_cycles(garbage):
    """Yield enough short cycles to explain all of ``garbage``."""
    objects = {id(each): each for each in garbage}
    edges = {key: objects.keys() & map(id, gc.get_referents(each)) for key, each in objects.items()}
    for start in objects:
        while cycle := _shortest_cycle(edges, start):
            edges[cycle[-1]].remove(start)
            names = [_describe(objects[key]) for key in cycle if type(objects[key]) is not TracebackType]
            first = names.index(min(names))
            yield " -> ".join(names[first:] + names[:first])


def _shortest_cycle(edges, start):
    paths = deque([[start]])
    seen = {start}
    while paths:
        path = paths.popleft()
        children = edges[path[-1]]
        if start in children:
            return path
        paths += ([*path, child] for child in children - seen)
        seen |= children
    return None


def _describe(value):
    if type(value) is FrameType:
        return f"frame of {value.f_code.co_qualname}"
    if type(value) in (FunctionType, MethodType):
        return f"{value.__qualname__}()"
    return type(value).__qualname__
