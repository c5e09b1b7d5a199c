"""Generates the Python client and plugin references from signatures and docstrings.

The source is parsed, so that annotations and defaults appear as they are written.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import pkgutil
from collections.abc import Iterator
from typing import Any, Final

import relay.backend
import relay.client
from relay.test.tools.reference.markdown import docstring, fenced, join, table

WIDTH: Final = 88
CLIENT: Final = """\
# Python client

The classes and functions of `relay.client`, for asyncio and Twisted. [Clients](../guides/clients.md) shows how to
connect. Failed requests raise the exceptions in the [error reference](errors.md).
"""
CLIENT_SECTIONS: Final = {
    "Connecting": ("relay.client.aio:connect", "relay.client.tx:connect", "relay.client.api:open_client"),
    "The client": ("relay.client:Client", "relay.client.api:Extras"),
    "Objects and options": (),  # Everything else that relay.client exports.
    "Rooms, files, tunnels and tracing": (
        "relay.client.rooms:Rooms",
        "relay.client.rooms:JoinOptions",
        "relay.client.files.sending:send",
        "relay.client.files.receiving:Receiver",
        "relay.client.files.receiving:Incoming",
        "relay.client.files.receiving:Received",
        "relay.client.tunnels.tunnels:Tunnels",
        "relay.client.tunnels.tunnels:Tunnel",
        "relay.client.tunnels.options:Exposure",
        "relay.client.tracing:Tracing",
    ),
}
BACKEND: Final = """\
# Back-end library

The classes and functions of `relay.backend`, for synchronous applications, and the test server of `relay.testing`. See
the guides to [back ends](../guides/backend.md), [Django](../guides/django.md) and [testing](../guides/testing.md).
"""
PLUGIN: Final = """\
# Plugin API

The interfaces for Python code that runs inside a node. The guides to [plugins](../guides/plugins.md), the
[node API](../guides/node-api.md) and [games](../guides/games.md) show how to use them.
"""
PLUGIN_SECTIONS: Final = {
    "Plugins and hooks": ("relay.interfaces:IRelayPlugin", "relay.interfaces:INode", "relay.interfaces:IPeer"),
    "Handlers": (
        "relay.app:call",
        "relay.app:push",
        "relay.app:unknown",
        "relay.app:route",
        "relay.app:alias",
        "relay.app:Context",
        "relay.app:Reply",
    ),
    "Authentication": (
        "relay.interfaces:IAuthenticator",
        "relay.core.identity:Identity",
        "relay.core.permissions:permissions_for",
    ),
    "Messages and errors": ("relay.wire.message:Message", "relay.errors:ApplicationError"),
    "Protocol plugins": ("relay.integration:Integration",),
    "Game rooms": ("relay.rooms:Room", "relay.rooms:Member", "relay.rooms:Grid"),
}
INTERNAL: Final = {
    "ClientOptions": "traced",
    "Consumption": "deliver fail end acknowledge give_back settle goes_on succeed renew",
    "Direct": "tell room begin",
    "Exposure": "wanted",
    "JoinedRoom": "take end",
    "Pushes": "deliver end",
    "Receiver": "offered take finish",
    "Registration": "end deliver succeed fail renew",
    "Replies": "progress succeed fail deliver end",
    "Rooms": "seat",
    "Subscription": "deliver renew succeed fail end",
}
"""Methods without a leading underscore that only the client itself calls."""
CONSTRUCTED: Final = ("ApplicationError", "Grid", "Receiver", "Tracing", "Tunnels")
"""The classes with an ``__init__`` that applications call."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


def client_page() -> str:
    others = tuple(f"relay.client:{each}" for each in relay.client.__all__ if each not in ("Client", "connect"))
    return _page(CLIENT, {**CLIENT_SECTIONS, "Objects and options": others})


def backend_page() -> str:
    exports = tuple(f"relay.backend:{name}" for name in relay.backend.__all__)
    return _page(BACKEND, {"Classes and functions": exports, "Testing": ("relay.testing:RelayServer",)})


def plugin_page() -> str:
    return _page(PLUGIN, PLUGIN_SECTIONS)


def _page(introduction: str, sections: dict[str, tuple[str, ...]]) -> str:
    blocks = [introduction]
    for title, paths in sections.items():
        blocks.append(f"## {title}")
        for path in paths:
            found = pkgutil.resolve_name(path)
            node = _definition(found)
            blocks.append(f"### `{path.replace(':', '.')}`")
            blocks.extend(_class(found, node) if isinstance(node, ast.ClassDef) else [_function(node)])
    return join(*blocks)


@functools.cache
def _definitions(module: str) -> dict[str, ast.ClassDef | Function]:
    tree = ast.parse(inspect.getsource(importlib.import_module(module)))
    return {each.name: each for each in tree.body if isinstance(each, ast.ClassDef | Function)}


def _definition(found: Any) -> ast.ClassDef | Function:
    return _definitions(found.__module__)[found.__name__]


def _class(found: Any, node: ast.ClassDef) -> Iterator[str]:
    """Yield a class's description, attributes and public methods, including those it inherits within relay."""
    bases = found.__mro__ if isinstance(found, type) else found.__iro__  # A zope interface is not a class.
    attributes: dict[str, tuple[str, str, str]] = {}
    methods: dict[str, str] = {}
    constructor = ""
    for base in bases:
        if not base.__module__.startswith("relay."):
            continue
        body = _definition(base).body
        for statement, following in zip(body, [*body[1:], None], strict=True):
            if isinstance(statement, ast.AnnAssign):
                attributes.setdefault(ast.unparse(statement.target), _attribute(statement, following))
            elif isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Name):
                if statement.value.id in methods:
                    methods.setdefault(ast.unparse(statement.targets[0]), f"An alias of `{statement.value.id}`.")
            elif isinstance(statement, Function):
                decorators = [ast.unparse(each) for each in statement.decorator_list]
                if "property" in decorators:
                    about = docstring(ast.get_docstring(statement))
                    attributes.setdefault(statement.name, (_code(statement.returns), "", about))
                elif statement.name == "__init__":
                    constructor = constructor or fenced("text", _signature(statement, node.name))
                elif "overload" not in decorators and statement.name not in attributes:
                    methods.setdefault(statement.name, _function(statement))
    if node.name in CONSTRUCTED:
        yield constructor
    yield docstring(ast.get_docstring(node))
    rows = [(f"`{name}`", *row) for name, row in attributes.items() if not name.startswith("_")]
    yield table(("Attribute", "Type", "Default", "Description"), rows)
    for name, text in methods.items():
        if not name.startswith("_") and name not in INTERNAL.get(node.name, "").split():
            yield join(f"#### `{node.name}.{name}`", text)


def _attribute(statement: ast.AnnAssign, following: ast.stmt | None) -> tuple[str, str, str]:
    """Return an attribute's type, default and description."""
    match statement.value, following:
        case ast.Call(func=ast.Name(id="Attribute"), args=[ast.Constant(value=str(about))]), _:
            return _code(statement.annotation), "", docstring(about)
        case _, ast.Expr(value=ast.Constant(value=str(about))):
            return _code(statement.annotation), _code(statement.value), docstring(about)
    return _code(statement.annotation), _code(statement.value), ""


def _code(node: ast.expr | None) -> str:
    return "" if node is None else f"`{ast.unparse(node)}`"


def _function(node: Function) -> str:
    return join(fenced("text", _signature(node, node.name)), docstring(ast.get_docstring(node)))


def _signature(node: Function, name: str) -> str:
    """Return a function's signature without ``self``, with a line for each parameter if it is long."""
    arguments = node.args

    def parameter(argument: ast.arg, default: ast.expr | None = None, stars: str = "") -> str:
        annotation = f": {ast.unparse(argument.annotation)}" if argument.annotation else ""
        return stars + argument.arg + annotation + (f" = {ast.unparse(default)}" if default else "")

    positional = [*arguments.posonlyargs, *arguments.args]
    defaults = [None] * (len(positional) - len(arguments.defaults)) + [*arguments.defaults]
    parts = [parameter(*pair) for pair in zip(positional, defaults, strict=True) if pair[0].arg not in ("self", "cls")]
    if arguments.vararg or arguments.kwonlyargs:
        parts.append(parameter(arguments.vararg, stars="*") if arguments.vararg else "*")
    parts += map(parameter, arguments.kwonlyargs, arguments.kw_defaults)
    if arguments.kwarg:
        parts.append(parameter(arguments.kwarg, stars="**"))
    start = "async " * isinstance(node, ast.AsyncFunctionDef) + f"{name}("
    end = f") -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ")"
    line = start + ", ".join(parts) + end
    return line if len(line) <= WIDTH else "\n".join([start, *(f"    {each}," for each in parts), end])
