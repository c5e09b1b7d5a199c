"""Attributes the memory of a running process to its objects, without changing that memory or running its collector.

An instance counts for its class. Built-in containers and values count for the attribute that holds them, such as
``relay.core.hub.Hub.sessions``. Garbage that has not been collected counts too.
"""

import asyncio
import collections
import contextlib
import functools
import gc
import json
import os
import socket
import sys
import threading
import traceback
import types

import msgspec

SOCKET_NAME = "census.sock"
TIMEOUT_S = 600
CONTAINERS = (dict, list, tuple, set, frozenset, collections.deque)
CACHED_FUNCTION = type(functools.lru_cache(print))


def serve_censuses():
    """Answer ``request_census`` from now on, through a socket in the working directory."""
    listener = socket.create_server(SOCKET_NAME, family=socket.AF_UNIX)
    threading.Thread(target=_answer_requests, args=(listener,), daemon=True).start()


async def request_census(directory):
    """Return the bytes of each owner in the process that runs in ``directory``."""
    reader, writer = await asyncio.open_unix_connection(directory / SOCKET_NAME)
    with contextlib.closing(writer):
        answer = await asyncio.wait_for(reader.read(), TIMEOUT_S)
    text = answer.decode()
    assert text.startswith("{"), f"the census in {directory} has failed:\n{text}"
    return collections.Counter(json.loads(text))


def _answer_requests(listener):
    while True:
        connection, _ = listener.accept()
        with connection:
            pid = os.fork()
            if pid == 0:
                _answer_in_child(connection)
        os.waitpid(pid, 0)


def _answer_in_child(connection):
    try:
        gc.disable()  # Finalizers must not run in this copy.
        gc.unfreeze()
        # A connection that the parent closes must not stay open here.
        os.closerange(3, connection.fileno())
        os.closerange(connection.fileno() + 1, os.sysconf("SC_OPEN_MAX"))
        sizes = sizes_by_owner(gc.get_objects())
        connection.sendall(json.dumps(sizes).encode())
    except Exception:  # noqa: BLE001 - the requester raises it
        connection.sendall(traceback.format_exc().encode())
    finally:
        os._exit(0)


def sizes_by_owner(objects):
    """Return the bytes of ``objects``, and of the containers and values that they hold, by the name of their owner."""
    instances = [each for each in objects if not issubclass(type(each), CONTAINERS)]
    sizes = collections.Counter()
    seen = set(map(id, instances))

    def charge(owner, pending):
        while pending:
            held = pending.pop()
            if id(held) not in seen:
                seen.add(id(held))
                sizes[owner] += sys.getsizeof(held, 0)
                pending += gc.get_referents(held)
                if issubclass(type(held), dict):
                    pending += dict.keys(held)  # The collector skips keys that are strings.
                elif issubclass(type(held), msgspec.Struct):
                    pending += _attributes_of(held).values()  # With gc=False, it reports no referents.

    # The most telling names come first, because whatever has several owners counts for the first.
    for instance in instances:
        for attribute, value in _attributes_of(instance).items():
            if id(value) not in seen:
                charge(f"{_name_of(instance)}.{attribute}", [value])
    for instance in instances:
        name = _name_of(instance)
        sizes[name] += sys.getsizeof(instance, 0)
        charge(name, gc.get_referents(instance))
    charge("containers without an owner", list(objects))
    return sizes


def _name_of(instance):
    kind = type(instance)
    if kind is types.ModuleType:
        return instance.__name__
    if kind is CACHED_FUNCTION:
        return f"the cache of {getattr(instance, '__qualname__', 'a function')}"
    if kind is types.BuiltinMethodType:
        return instance.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


def _attributes_of(instance):
    """Return an instance's attributes, without running the code of a proxy or a property."""
    attributes = {}
    for name, descriptor in _storage_of(type(instance)):
        with contextlib.suppress(AttributeError):  # The slot is empty.
            value = descriptor.__get__(instance)
            attributes.update(value if name == "__dict__" else {name: value})
    return attributes


@functools.cache
def _storage_of(kind):
    """Return the names and descriptors of a class's slots and of its ``__dict__``."""
    if kind is types.FunctionType or issubclass(kind, type):
        return []
    return [
        (name, descriptor)
        for base in kind.__mro__
        for name, descriptor in vars(base).items()
        if type(descriptor) in (types.MemberDescriptorType, types.GetSetDescriptorType)
        and descriptor.__objclass__ is base  # A dataclass with slots has copied some from the class that it replaces.
        and (name == "__dict__" or "__slots__" in vars(base))
    ]
