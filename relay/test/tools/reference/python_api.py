"""Generates the Python client and plugin references from signatures and docstrings.

The source is parsed, so that annotations and defaults appear as they are written.
"""

from __future__ import annotations

import ast
import functools
import importlib
import inspect
import itertools
import pkgutil
from collections.abc import Iterator
from typing import Any, Final, NamedTuple, is_typeddict

import relay.backend
import relay.backend.results
import relay.client
import relay.testing
from relay.errors import RelayError
from relay.test.tools.reference.markdown import anchor, describe_members, docstring, fenced, join, split_attributes

WIDTH: Final = 88
CLIENT: Final = """\
# Python client

The classes and functions of `relay.client`, for asyncio and Twisted. [Clients](../guides/clients.md) shows how to
connect. Failed requests raise the exceptions in the [error reference](errors.md).
"""
CLIENT_SECTIONS: Final = {
    "Connecting": ("relay.client.aio:connect", "relay.client.tx:connect", "relay.client.api:open_client"),
    "The client": ("relay.client:Client", "relay.client.api:Extras", "relay.client.api:Targets"),
    "Objects and options": (),  # Everything else that relay.client exports.
    "Keys, locks and elections": (
        "relay.client.coordination.keys:Keys",
        "relay.client.coordination.values:Entry",
        "relay.client.coordination.keys:Entries",
        "relay.client.coordination.watch:Watch",
        "relay.client.coordination.key_watch:Change",
        "relay.client.coordination.transactions:Key",
        "relay.client.coordination.transactions:Put",
        "relay.client.coordination.transactions:Delete",
        "relay.client.coordination.transactions:Get",
        "relay.client.coordination.transactions:TransactionResult",
        "relay.client.coordination.leases:Lease",
        "relay.client.coordination.leases:LeaseLost",
        "relay.client.coordination.key_group:KeyGroup",
        "relay.client.coordination.elections:Lock",
        "relay.client.coordination.elections:FencingToken",
        "relay.client.coordination.elections:Election",
        "relay.client.coordination.elections:Leader",
        "relay.client.coordination.config:ConfigStore",
        "relay.client.coordination.config:ConfigEntry",
    ),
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

The classes and functions of `relay.backend`, for web applications and their workers. See the guides to
[back ends](../guides/backend.md) and [Django](../guides/django.md).
"""
TESTING: Final = """\
# Testing library

The classes of `relay.testing`, which runs a real node for your tests, and the pytest fixtures that come with it.
[Testing your application](../guides/testing.md) shows how to use them.

## pytest

| Name | Kind | Meaning |
|---|---|---|
| `relay_server` | fixture | A running [`RelayServer`](#relaytestingrelayserver). |
| `relay_settings` | fixture | The server's `settings`, empty by default. Override it to change them. |
| `relay_config` | ini option | The server's `config` file, relative to pytest's root directory. |
| `relay_key_name` | ini option | The entry of `api.keys` whose rights `relay_server.backend` has. |
| `relay_scope` | ini option | The scope of both fixtures: `function` (the default), `class`, `module` or `session`. |
"""
PLUGIN: Final = """\
# Plugin API

The interfaces for Python code that runs inside a node. The guides to [plugins](../guides/plugins.md)
and [games](../guides/games.md) show how to use them. Handlers raise the same
[`ApplicationError`](python-client.md#relayclientapplicationerror) as clients do.
"""
PLUGIN_SECTIONS: Final = {
    "Plugins and hooks": (
        "relay.interfaces:IRelayPlugin",
        "relay.interfaces:INode",
        "relay.interfaces:IConnectableNode",
        "relay.interfaces:ICountingNode",
        "relay.interfaces:IPeer",
    ),
    "Handlers": (
        "relay.app:call",
        "relay.app:push",
        "relay.app:unknown",
        "relay.app:route",
        "relay.app:alias",
        "relay.app:Context",
        "relay.app:Reply",
        "relay.app:run_in_thread",
    ),
    "Settings and asyncio": ("relay.app:PluginSettings", "relay.app:Secret", "relay.app:use_asyncio"),
    "Tasks": ("relay.app:singleton",),
    "Authentication": (
        "relay.interfaces:IAuthenticator",
        "relay.core.identity:Identity",
        "relay.core.permissions:permissions_for",
    ),
    "Messages": ("relay.wire.message:Message",),
    "Protocol plugins": ("relay.integration:Integration",),
    "Embedding": (
        "relay.service:RelayService",
        "relay.service:PortalAuthenticator",
        "relay.service:IIdentity",
        "relay.admin:AdminResource",
    ),
    "Game rooms": (
        "relay.rooms:Room",
        "relay.rooms:checkpointed",
        "relay.rooms:backend_method",
        "relay.rooms:matchmaking",
        "relay.rooms:state_converter",
        "relay.rooms:Member",
        "relay.rooms:Grid",
    ),
}
INTERNAL: Final = {
    "ClientOptions": "traced",
    "Consumption": "deliver fail end acknowledge give_back settle goes_on succeed renew",
    "Direct": "tell room begin",
    "Exposure": "wanted",
    "IPeer": "encoding encode machine loose apart send unsent hung_up watch",
    "JoinedRoom": "take end",
    "Pushes": "deliver end waiting",
    "Receiver": "offered take finish",
    "Registration": "end deliver succeed fail renew",
    "RelayService": "admin_route changes parts",
    "Replies": "progress succeed fail deliver end waiting",
    "Rooms": "free_seat seat",
    "Subscription": "deliver renew succeed fail end waiting join_with_tokens token_expired",
    "Tracing": "send",
}
"""Members without a leading underscore that only relay itself uses."""
CONSTRUCTED: Final = (
    "ApplicationError",
    "AsyncBackend",
    "Backend",
    "Grid",
    "Outbox",
    "Receiver",
    "RelayServer",
    "Tracing",
    "Tunnels",
    "Worker",
)
"""The classes with an ``__init__`` that applications call."""
Function = ast.FunctionDef | ast.AsyncFunctionDef


def client_page() -> str:
    others = tuple(f"relay.client:{each}" for each in relay.client.__all__ if each not in ("Client", "connect"))
    return _page(CLIENT, {**CLIENT_SECTIONS, "Objects and options": others})


def backend_page() -> str:
    exports = tuple(f"relay.backend:{name}" for name in relay.backend.__all__)
    return _page(BACKEND, {"Classes and functions": exports})


def testing_page() -> str:
    classes = tuple(f"relay.testing:{name}" for name in relay.testing.__all__ if not name.isupper())
    return _page(TESTING, {"Classes": classes})


def plugin_page() -> str:
    return _page(PLUGIN, PLUGIN_SECTIONS)


def _page(introduction: str, sections: dict[str, tuple[str, ...]]) -> str:
    headings = {pkgutil.resolve_name(path): path.replace(":", ".") for paths in sections.values() for path in paths}
    blocks = [introduction]
    for title, paths in sections.items():
        blocks.append(f"## {title}")
        for path in paths:
            exported = pkgutil.resolve_name(path)
            node = _definition(exported)
            blocks.append(f"### `{headings[exported]}`")
            if isinstance(node, ast.ClassDef):
                blocks.extend(_class(exported, node, headings))
            else:
                blocks.append(_function(node))
    return join(*blocks)


@functools.cache
def _definitions(module: str) -> dict[str, ast.ClassDef | Function]:
    tree = ast.parse(inspect.getsource(importlib.import_module(module)))
    return {each.name: each for each in tree.body if isinstance(each, ast.ClassDef | Function)}


def _definition(found: Any) -> ast.ClassDef | Function:
    # The back end's results name their former module, for the sake of pickles.
    is_result = getattr(relay.backend.results, found.__name__, None) is found
    module = relay.backend.results.__name__ if is_result else found.__module__
    return _definitions(module)[found.__name__]


class AttributeRow(NamedTuple):
    annotation: str = ""
    default: str = ""
    description: str = ""

    def format_declaration(self, name: str) -> str:
        declaration = name
        if self.annotation:
            declaration += f": {self.annotation}"
        if self.default:
            declaration += f" = {self.default}"
        return declaration


class Members:
    """The members of a class. Add the class first and then its bases, since the first definition of a name wins."""

    def __init__(self) -> None:
        self.attributes: dict[str, AttributeRow] = {}
        self.methods: dict[str, Function] = {}
        self.aliases: dict[str, str] = {}

    def add_class(self, node: ast.ClassDef) -> None:
        for statement, following in itertools.zip_longest(node.body, node.body[1:]):
            if isinstance(statement, ast.AnnAssign):
                self.attributes.setdefault(ast.unparse(statement.target), _attribute(statement, following))
            elif isinstance(statement, ast.Assign) and isinstance(statement.value, ast.Name):
                self.aliases.setdefault(ast.unparse(statement.targets[0]), statement.value.id)
            elif isinstance(statement, Function):
                self._add_function(statement)
            elif isinstance(statement, ast.If):  # ``if TYPE_CHECKING``. The other branch has the full description.
                for function in statement.orelse:
                    if isinstance(function, Function):
                        self._add_function(function)

        _, descriptions = split_attributes(ast.get_docstring(node))
        for name, description in descriptions.items():
            row = self.attributes.get(name, AttributeRow())
            self.attributes[name] = row._replace(description=row.description or description)

    def _add_function(self, node: Function) -> None:
        decorators = {ast.unparse(decorator).rpartition(".")[2] for decorator in node.decorator_list}
        if decorators & {"property", "cached_property"}:
            description = docstring(ast.get_docstring(node))
            self.attributes.setdefault(node.name, AttributeRow(_code(node.returns), description=description))
        elif "overload" not in decorators and node.name not in self.attributes:
            self.methods.setdefault(node.name, node)


def _class(cls: Any, node: ast.ClassDef, headings: dict[Any, str]) -> Iterator[str]:
    """Yield a class's description and public members, including those of bases that are not documented themselves."""
    members = Members()
    members.add_class(node)
    base_link = ""
    for base in _list_bases(cls):
        base_link = _link_class(base, headings)
        if base_link:
            break
        definition = _definition(base)
        assert isinstance(definition, ast.ClassDef)
        members.add_class(definition)

    if node.name in CONSTRUCTED:
        yield fenced("text", _signature(members.methods["__init__"], node.name))
    description, _ = split_attributes(ast.get_docstring(node))
    yield docstring(description)
    if base_link:
        yield f"It inherits the attributes of {base_link}."
    attributes = [
        (row.format_declaration(name), row.description)
        for name, row in members.attributes.items()
        if _is_public(node.name, name)
    ]
    yield describe_members("Attribute", attributes)
    yield from _describe_methods(node.name, members)


def _is_public(class_name: str, member_name: str) -> bool:
    return not member_name.startswith("_") and member_name not in INTERNAL.get(class_name, "").split()


def _describe_methods(class_name: str, members: Members) -> Iterator[str]:
    """Yield a list of the methods that are quick to describe, followed by a section for each of the others."""
    items = []
    sections = []
    for name, method in members.methods.items():
        if not _is_public(class_name, name):
            continue

        signature = _signature(method, name)
        description = docstring(ast.get_docstring(method))
        for alias, target in members.aliases.items():
            if target == name and _is_public(class_name, alias):
                description = join(description, f"`{alias}` is an alias.")

        has_lists_or_code = "\n- " in description or "```" in description
        if has_lists_or_code or "\n" in signature:
            sections.append(join(f"#### `{class_name}.{name}`", fenced("text", signature), description))
        else:
            items.append(f"- `{signature}`: {' '.join(description.split())}")

    yield "\n".join(items)
    yield from sections


def _list_bases(cls: Any) -> list[Any]:
    """Return the bases of ``cls`` that relay defines, nearest first."""
    if is_typeddict(cls):  # Before Python 3.12, only the source records the bases of a TypedDict.
        node = _definition(cls)
        assert isinstance(node, ast.ClassDef)
        bases = [pkgutil.resolve_name(f"{cls.__module__}:{ast.unparse(base)}") for base in node.bases]
    elif isinstance(cls, type):
        bases = list(cls.__mro__[1:])
    else:  # A zope interface is not a class.
        bases = cls.__iro__[1:]
    return [base for base in bases if base.__module__.startswith("relay.")]


def _link_class(cls: Any, headings: dict[Any, str]) -> str:
    """Return a link to the description of ``cls``, or "" if neither this page nor the error reference has one."""
    if cls in headings:
        return f"[`{cls.__name__}`]({anchor(headings[cls])})"
    if isinstance(cls, type) and issubclass(cls, RelayError):
        return f"[`{cls.__name__}`](errors.md#error-codes)"
    return ""


def _attribute(statement: ast.AnnAssign, following: ast.stmt | None) -> AttributeRow:
    annotation = _code(statement.annotation)
    default = _code(statement.value)
    match statement.value:
        case ast.Call(func=ast.Name(id="Attribute"), args=[ast.Constant(value=str(about))]):
            return AttributeRow(annotation, description=docstring(about))
        case ast.Call(keywords=[ast.keyword(arg="default_factory", value=ast.Name(id=factory))]):
            default = f"{factory}()"

    match following:
        case ast.Expr(value=ast.Constant(value=str(about))):
            return AttributeRow(annotation, default, docstring(about))
    return AttributeRow(annotation, default)


def _code(node: ast.expr | None) -> str:
    return "" if node is None else ast.unparse(node)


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
    parts += map(parameter, arguments.kwonlyargs, arguments.kw_defaults, strict=False)
    if arguments.kwarg:
        parts.append(parameter(arguments.kwarg, stars="**"))
    start = "async " * isinstance(node, ast.AsyncFunctionDef) + f"{name}("
    end = f") -> {ast.unparse(node.returns)}" if node.returns and node.name != "__init__" else ")"
    line = start + ", ".join(parts) + end
    return line if len(line) <= WIDTH else "\n".join([start, *(f"    {each}," for each in parts), end])
