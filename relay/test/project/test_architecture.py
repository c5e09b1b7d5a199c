"""Checks the layering of the source code, without importing it.

A module may import from its own layer and from lower ones; the longest matching prefix in ``LAYERS`` decides its
layer. Imports for type checking count like any other. Layers 0 and 1 are pure: they take time and random bytes as
arguments. ``docs/internals/architecture.md`` describes the layers.
"""

import ast
import functools
import graphlib
import re
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.core.permissions import ACTIONS
from relay.test.support.source_tree import (
    Module,
    imports,
    is_function,
    is_type_checking_block,
    modules,
    nodes,
    walk,
    within,
)

LAYERS = {
    "relay.errors": 0,
    "relay.compiled": 2,
    "relay.config": 1,
    "relay.config_auth": 1,
    "relay.wire": 1,
    "relay.dialects": 1,
    "relay.compat.cable.protocol": 1,
    "relay.compat.centrifuge.protocol": 1,
    "relay.compat.due.protocol": 1,
    "relay.compat.fabrica.protocol": 1,
    "relay.compat.majula.protocol": 1,
    "relay.compat.teleport.protocol": 1,
    "relay.cluster.raft": 1,
    "relay.keys.kv": 1,
    "relay.nat.ice": 1,
    "relay.interfaces.backup_records": 1,
    "relay.interfaces.records": 1,
    "relay.interfaces.slot_commands": 1,
    "relay.interfaces": 2,
    "relay.util.backoff": 1,
    "relay.util.bounded_table": 1,
    "relay.util.cycles": 1,
    "relay.util.node_ids": 1,
    "relay.util.retired_arguments": 1,
    "relay.util": 2,
    "relay.hosting": 2,
    "relay.core": 3,
    "relay.app": 3,
    "relay.hooks": 3,
    "relay.rooms": 3,
    "relay.http": 3,
    "relay.http2": 3,
    "relay.internode": 4,
    "relay.keys": 4,
    "relay.protocols": 5,
    "relay.store": 5,
    "relay.cluster": 5,
    "relay.redis": 5,
    "relay.nat": 5,
    "relay.bridges": 5,
    "relay.admin": 5,
    "relay.plugins": 5,
    "relay.service": 6,
    "relay.tap": 6,
    "relay.node": 6,
    "relay.compat": 6,
    "relay.compat.base": 6,
    "relay.compat.registry": 6,
    "relay.integration": 7,
    "relay.config.imports": 6,
    "relay.config.loader": 6,
    "relay.client": 6,
    "relay.backend": 6,
    "relay.celery": 7,
    "relay.channels": 7,
    "relay.testing": 7,
    "relay._pytest_plugin": 7,
    "relay.cli": 7,
    "relay.bench": 7,
    "relay.__main__": 7,
}
PURE_LAYER = 1
CLIENT_CORE = "relay.client.protocol.core"
"""This module is pure, and so is every module of ``relay.client`` that it imports, directly or not."""
REACTOR = "relay.reactor"
"""Has no layer: it imports nothing from relay, and is only ever installed by name."""
AUTHORIZATION = ("relay.core.authorization", "relay.core.channel_access", "relay.core.permissions")
"""The modules that may evaluate permissions."""
EVALUATING = ("allows", "denied", "patterns", "rule", "rules")
"""The attributes of ``Permissions`` that decide or explain a request."""
FORBIDDEN = {
    "relay.client": ("relay.node", "relay.core"),
    "relay.http": ("relay.core",),
    "relay.http2": ("relay.core",),
    "relay.testing": ("relay.bench",),
    REACTOR: ("relay",),
}
"""Imports that the layers alone would allow."""

SYSTEM_NEUTRAL = ("relay.node", "relay.core", "relay.cli.config")
"""The code that knows the systems in ``relay.compat`` only through their integrations."""
SYSTEM_NAME = re.compile(
    r"(?i:(?<![a-z])cable|centrifug|fabrica(?!t)|janus|majula|teleport)"
    # "due" is also an ordinary word, so only its settings, its classes and its protocol name count.
    r"|due_cluster|due_mesh|(listener|config)\.due\b|\bDue[A-Z]|^'due'$"
)
DECLARATION_IMPORTS = ("relay.compat.base", "relay.dialects.spec", "relay.errors")
"""The modules of relay that an integration may import before one of its hooks is called."""

DEPLOYMENT_SETTING = re.compile(r"(store[._]kind|config\.(bus|cluster|mesh|redis|workers))$")

IMPURE_MODULES = (
    "twisted",
    "socket",
    "asyncio",
    "time",
    "random",
    "secrets",
    "uuid",
    "threading",
    "selectors",
    "ssl",
    "OpenSSL",
    "subprocess",
    "signal",
)
IMPURE_CALLS = ("os.urandom", "os.getrandom", "datetime.now", "datetime.utcnow", "date.today", "uuid.uuid4")
IMPURE_NAMES = ("urandom", "getrandom", "generate_private_key")

PACKAGES_WITH_CODE = (
    "relay",
    "relay.admin",
    "relay.app",
    "relay.backend",
    "relay.celery",
    "relay.channels",
    "relay.client",
    "relay.config",
    "relay.interfaces",
    "relay.testing",
)
"""Public packages whose ``__init__.py`` exports names. Elsewhere that file holds only a docstring."""

EXCEPTIONS = {
    "relay.wire.typed.results.shapes is pure but imports uuid": "it needs only the class",
    "relay.admin.grpc.schema has a recursive closure in collect_structs": "it runs only to build the schema",
    "relay.cli.config_docs has a recursive closure in sections": "it runs only to generate the reference",
    "relay.core.sessions.admission has a recursive closure in drain": "it runs only when the node stops",
    "relay.bridges.brokers.redis imports relay.redis.connection": "a bus reuses the connection, but no store",
    "relay.dialects.registry imports relay.compat.registry": "for the specs; declaration_violations keeps it pure",
    "relay.interfaces.plugin imports relay.client": "connect returns a Client; for type checking only",
    "relay.interfaces imports relay.core.identity": "IAuthenticator returns an Identity; for type checking only",
    "relay.interfaces.transport imports relay.core.sessions.base_peer": "the core needs this class; for type checking",
    "relay.core.sessions.call_drain assigns self._router.procedures.check_caller": "it exists only during a stop",
    "relay.keys.kv_client assigns machine.on_change": "the state machine is built before its group",
    "relay.keys.lease_clock assigns machine.on_leadership": "the machine is built before its group",
    "relay.compat.majula.signaled_links assigns factory.protocol": "Autobahn's factory has no parameter for it",
    "relay.core.sessions.admission assigns router.subscribe_with_token": "admission verifies tokens, and is built last",
    "relay.core.auth.chain reads config.redis": "redis.users is a source of credentials in any deployment",
    "relay.core.wamp.meta_events assigns self._hub.realm_observer": "it exists only while it has subscribers",
    "relay.node.in_process.component_callbacks assigns instance.onUserError": "Autobahn has no event for it",
    "relay.reactor.datagram assigns receiver.when_closed": "the callback exists only once the port is closing",
    "relay.store.wal.threads assigns self._log.on_work": "the simulator runs the log without threads",
}
"""Known violations and the reason for each. An entry that is no longer needed fails a test."""


@functools.cache
def client_core():
    found, waiting = set(), [CLIENT_CORE]
    while waiting:
        name = waiting.pop()
        if name not in found:
            found.add(name)
            waiting += [each for each in imports(modules()[name]) if each.startswith("relay.client.")]
    return found


@functools.cache
def unit(name):
    """Return the longest prefix of a module's name that is in ``LAYERS``, or None."""
    return max((each for each in LAYERS if within(name, each)), key=len, default=None)


def layer(name):
    return PURE_LAYER if name in client_core() else LAYERS.get(unit(name))


def sibling_group(name):
    """Return the dialect or the package of layer 4 or 5 that a module belongs to, or None."""
    parts = name.split(".")
    if within(name, "relay.dialects"):
        return ".".join(parts[:3]) if len(parts) > 3 else None
    return unit(name) if layer(name) in (4, 5) else None


def may_import(importer, imported):
    if any(
        within(importer, package) and within(imported, each) and not within(imported, package)
        for package, forbidden in FORBIDDEN.items()
        for each in forbidden
    ):
        return False
    if imported == "relay" or within(importer, REACTOR):
        return True
    own, other = layer(importer), layer(imported)
    if other is None or other > own:
        return False
    groups = {sibling_group(importer), sibling_group(imported)}
    return other < own or None in groups or len(groups) == 1


def layer_violations(module):
    if module.name == "relay":
        return
    if layer(module.name) is None and not within(module.name, REACTOR):
        yield f"{module.name} has no layer"
        return
    for name in imports(module):
        if within(name, "relay") and not may_import(module.name, name):
            yield f"{module.name} imports {name}"


def purity_violations(module):
    if layer(module.name) not in range(PURE_LAYER + 1):
        return
    for name in imports(module):
        if any(within(name, impure) for impure in IMPURE_MODULES):
            yield f"{module.name} is pure but imports {name}"
    for node in nodes(module.tree):
        if isinstance(node, ast.Attribute):
            if node.attr in IMPURE_NAMES or ast.unparse(node).endswith(IMPURE_CALLS):
                yield f"{module.name} is pure but uses {ast.unparse(node)}"
        elif isinstance(node, ast.ImportFrom):
            yield from (f"{module.name} is pure but uses {a.name}" for a in node.names if a.name in IMPURE_NAMES)


def package_violations(module):
    """Importing a module must not load its whole package: that keeps start-up fast and the client free of Twisted."""
    if module.is_package and module.name not in PACKAGES_WITH_CODE:
        if len(module.tree.body) != 1 or not ast.get_docstring(module.tree):
            yield f"{module.name} must have a docstring and nothing else in __init__.py"


def reactor_violations(module):
    """Importing a module must not install a reactor, because the configuration chooses it."""
    for node in walk(module.tree, is_function):
        if isinstance(node, ast.ImportFrom):
            names = {node.module, *(f"{node.module}.{alias.name}" for alias in node.names)}
        else:
            names = {alias.name for alias in node.names} if isinstance(node, ast.Import) else ()
        if "twisted.internet.reactor" in names:
            yield f"{module.name} imports the reactor at module level"


def wiring_violations(module):
    """Callbacks are passed to a constructor, not assigned to another object. Benchmarks act like applications."""
    if within(module.name, "relay.bench"):
        return
    for owner in (each for each in nodes(module.tree) if isinstance(each, ast.ClassDef)):
        own = {"self", *(f"self.{each.name}" for each in owner.body if is_function(each))}
        for node in ast.walk(owner):
            if isinstance(node, ast.Assign) and isinstance(target := node.targets[0], ast.Attribute):
                values = (node.value.body, node.value.orelse) if isinstance(node.value, ast.IfExp) else (node.value,)
                holder = ast.unparse(target.value)
                callbacks = own if holder.endswith("hub") else own - {"self"}
                if holder != "self" and any(isinstance(v, ast.Lambda) or ast.unparse(v) in callbacks for v in values):
                    yield f"{module.name} assigns {ast.unparse(target)}"


def authorization_violations(module):
    """Only ``relay.core.authorization`` evaluates permissions. Other modules may store them and pass them on."""
    if module.name in AUTHORIZATION:
        return
    for node in nodes(module.tree):
        if isinstance(node, ast.ImportFrom) and node.module == "relay.core.permissions":
            yield from (f"{module.name} imports {each.name}" for each in node.names if each.name in ("Rule", "covers"))
        elif isinstance(node, ast.Attribute) and node.attr in (*EVALUATING, *ACTIONS, "allows_user"):
            holder = ast.unparse(node.value).rpartition(".")[2].lstrip("_")
            evaluates = holder in ("permissions", "may") and node.attr in EVALUATING
            if evaluates or node.attr == "allows_user" or (holder == "permit" and node.attr in ACTIONS):
                yield f"{module.name} evaluates {ast.unparse(node)}"


def deployment_violations(module):
    """The core asks ``hub.stores`` and ``hub.remote_nodes`` what they guarantee, and not how the node is deployed."""
    if not within(module.name, "relay.core"):
        return
    for node in nodes(module.tree):
        if isinstance(node, ast.Name | ast.Attribute):
            match = DEPLOYMENT_SETTING.search(ast.unparse(node))
            if match:
                yield f"{module.name} reads {match[0]}"
        elif isinstance(node, ast.Constant) and node.value in ("redis", "sqlite"):
            yield f"{module.name} names the store {node.value}"


def foreign_system(name):
    """Return the package in ``relay.compat`` that a module belongs to, or None."""
    package = ".".join(name.split(".")[:3])
    if package.startswith("relay.compat.") and package in modules() and modules()[package].is_package:
        return package
    return None


def is_docstring(node):
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def foreign_system_violations(module):
    """One foreign system never imports another, and the code of the node and the core names none of them."""
    own_system = foreign_system(module.name)
    is_neutral = any(within(module.name, package) for package in SYSTEM_NEUTRAL)
    if own_system or is_neutral:
        for name in imports(module):
            if foreign_system(name) not in (None, own_system):
                yield f"{module.name} imports {name}"

    if is_neutral:
        for node in walk(module.tree, is_docstring):
            if isinstance(node, ast.Name | ast.Attribute | ast.Constant | ast.alias):
                source = ast.unparse(node)
                if SYSTEM_NAME.search(source):
                    yield f"{module.name} names a foreign system in {source}"


def declaration_violations(module):
    """Every process loads the built-in integrations, so they must import their implementations lazily."""
    if not re.fullmatch(r"relay\.compat\.(base|registry|\w+\.integration)", module.name):
        return
    for node in walk(module.tree, lambda node: is_function(node) or is_type_checking_block(node)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            name = node.module if isinstance(node, ast.ImportFrom) else node.names[0].name
            if name.partition(".")[0] in ("relay", *IMPURE_MODULES) and name not in DECLARATION_IMPORTS:
                yield f"{module.name} imports {name} at module level"


def closure_violations(module):
    """Nested functions that refer to themselves or to each other leave a reference cycle on every call."""
    if within(module.name, "relay.bench"):
        return
    definition = ast.FunctionDef | ast.AsyncFunctionDef
    for outer in nodes(module.tree):
        if not isinstance(outer, definition):
            continue
        statements = walk(outer, lambda node: isinstance(node, ast.expr | ast.ClassDef))
        names_used = {
            inner.name: {node.id for node in ast.walk(inner) if isinstance(node, ast.Name)}
            for inner in statements
            if isinstance(inner, definition)
        }
        try:
            graphlib.TopologicalSorter(names_used).prepare()
        except graphlib.CycleError:
            yield f"{module.name} has a recursive closure in {outer.name}"


def import_cycle(sources):
    """Return a cycle of top-level units whose imports run, or None."""
    graph = {}
    for module in sources:
        used = {unit(name) for name in imports(module, run_time_only=True)}
        graph.setdefault(unit(module.name), set()).update(used - {None, unit(module.name)})
    try:
        graphlib.TopologicalSorter(graph).prepare()
    except graphlib.CycleError as error:
        return error.args[1]
    return None


RULES = (
    layer_violations,
    purity_violations,
    package_violations,
    reactor_violations,
    wiring_violations,
    authorization_violations,
    deployment_violations,
    foreign_system_violations,
    declaration_violations,
    closure_violations,
)


@functools.cache
def violations():
    return list(dict.fromkeys(each for rule in RULES for module in modules().values() for each in rule(module)))


class ArchitectureTests(SynchronousTestCase):
    """The source code follows the rules."""

    def test_source_has_no_layering_violations(self):
        found = [each for each in violations() if each not in EXCEPTIONS]
        self.assertFalse(found, "\n".join(["", *found]))

    def test_every_exception_is_needed(self):
        self.assertEqual(sorted(set(EXCEPTIONS) - set(violations())), [])

    def test_no_import_cycles(self):
        self.assertIsNone(import_cycle(modules().values()))


class RuleTests(SynchronousTestCase):
    """Each rule detects what it is meant to."""

    def module(self, name, source):
        path = Path(self.mktemp())
        path.write_text(source)
        return Module(name, path, is_package=name == "relay.new_package")

    def check(self, rule, name, source):
        return list(rule(self.module(name, source)))

    def test_upward_import_is_reported(self):
        for source in (
            "import relay.core.hub",
            "from relay.core import hub",
            "def f():\n    from ..core.hub import Hub",
            "if TYPE_CHECKING:\n    import relay.core.hub",
        ):
            found = self.check(layer_violations, "relay.wire.new", source)
            self.assertEqual(found, ["relay.wire.new imports relay.core.hub"])

    def test_recursive_closure_is_reported(self):
        source = "def start():\n    def ask(): send(answered)\n    def answered(): later(ask)"
        found = self.check(closure_violations, "relay.core.new", source)
        self.assertEqual(found, ["relay.core.new has a recursive closure in start"])

    def test_forbidden_imports_are_reported(self):
        for importer, imported in (
            ("relay.store.new", "relay.protocols.listener"),
            ("relay.dialects.mqtt.new", "relay.dialects.wamp.uris"),
            ("relay.client.new", "relay.core.hub"),
            ("relay.http.new", "relay.core.hub"),
            ("relay.reactor.new", "relay.errors"),
            ("relay.node.new", "relay.reactor.uv"),
            ("relay.cli.new", "relay.test.support"),
        ):
            found = self.check(layer_violations, importer, f"import {imported}")
            self.assertEqual(found, [f"{importer} imports {imported}"])

    def test_allowed_imports_pass(self):
        for importer, imported in (
            ("relay.store.new", "relay.store.wal.log"),
            ("relay.dialects.mqtt.new", "relay.dialects.base"),
            ("relay.protocols.new", "relay.compat.cable.protocol.packets"),
            ("relay.reactor.new", "relay.reactor.uv"),
        ):
            self.assertEqual(self.check(layer_violations, importer, f"import {imported}"), [])

    def test_foreign_system_may_not_import_another(self):
        source = "from relay.compat.due.protocol import frames\nimport relay.compat.base"
        self.assertEqual(
            self.check(foreign_system_violations, "relay.compat.cable.new", source),
            ["relay.compat.cable.new imports relay.compat.due.protocol.frames"],
        )
        self.assertEqual(self.check(foreign_system_violations, "relay.compat.due.new", source), [])

    def test_node_and_core_may_not_name_a_foreign_system(self):
        for source in ("import relay.compat.due.gate", "config.majula", "'due' in protocols", "x = CABLE"):
            for name in ("relay.node.new", "relay.core.new", "relay.cli.config"):
                self.assertEqual(len(self.check(foreign_system_violations, name, source)), 1, source)
        harmless = "'As in Centrifuge.'\napplicable = entry.due_ms"
        self.assertEqual(self.check(foreign_system_violations, "relay.core.new", harmless), [])

    def test_integration_must_import_lazily(self):
        name = "relay.compat.due.integration"
        self.assertEqual(len(self.check(declaration_violations, name, "from relay.compat.due import gate")), 1)
        self.assertEqual(self.check(declaration_violations, name, "def f(): from relay.compat.due import gate"), [])

    def test_longest_prefix_decides_the_layer(self):
        self.assertEqual((layer("relay.cluster.raft.node"), layer("relay.cluster.links")), (1, 5))

    def test_new_package_needs_a_layer(self):
        self.assertEqual(self.check(layer_violations, "relay.new", ""), ["relay.new has no layer"])

    def test_cycle_ignores_type_checking_but_not_lazy_imports(self):
        app = self.module("relay.app.new", "import relay.core.hub")
        typed = self.module("relay.core.new", "if TYPE_CHECKING:\n    import relay.app")
        lazy = self.module("relay.core.new", "def f():\n    import relay.app")
        self.assertIsNone(import_cycle([app, typed]))
        self.assertEqual(set(import_cycle([app, lazy])), {"relay.app", "relay.core"})

    def test_impure_code_in_pure_layer_is_reported(self):
        source = "import time\nfrom os import urandom\nimport os, datetime\nos.urandom(1)\ndatetime.datetime.now()\n"
        self.assertEqual(
            sorted(self.check(purity_violations, "relay.wire.new", source)),
            [
                "relay.wire.new is pure but imports time",
                "relay.wire.new is pure but uses datetime.datetime.now",
                "relay.wire.new is pure but uses os.urandom",
                "relay.wire.new is pure but uses urandom",
            ],
        )
        self.assertEqual(self.check(purity_violations, "relay.core.new", source), [])

    def test_code_in_package_init_is_reported(self):
        self.assertEqual(len(self.check(package_violations, "relay.new_package", '"""x"""\nimport os\n')), 1)

    def test_assigned_callbacks_are_reported(self):
        source = (
            "class A:\n    def f(self):\n        self.hub.tell = self.f\n        hub.ask = lambda: 1\n"
            "        hub.rooms = self\n        self.told = self.f\n        hub.last = self.told\n"
        )
        self.assertEqual(
            self.check(wiring_violations, "relay.core.new", source),
            [f"relay.core.new assigns {each}" for each in ("self.hub.tell", "hub.ask", "hub.rooms")],
        )

    def test_permission_check_outside_authorization(self):
        for source in (
            "session.identity.permissions.allows('call', name)",
            "allows = self._may.allows",
            "who.allows_user(a, b)",
            "caller.may.rule('push').all",
            "'**' in permissions.permit.call",
            "from relay.core.permissions import Rule",
        ):
            self.assertEqual(len(self.check(authorization_violations, "relay.core.new", source)), 1, source)
            self.assertEqual(self.check(authorization_violations, "relay.core.authorization", source), [])
        stored = "save(identity.permissions.permit); throttle.allows(key)"
        self.assertEqual(self.check(authorization_violations, "relay.core.new", stored), [])

    def test_core_may_not_ask_for_the_deployment(self):
        for source in ("hub.config.store.kind", "f(store_kind)", "config.cluster is None", "options.kind == 'redis'"):
            self.assertEqual(len(self.check(deployment_violations, "relay.core.new", source)), 1, source)
            self.assertEqual(self.check(deployment_violations, "relay.node.new", source), [])

    def test_reactor_import(self):
        for source in ("from twisted.internet import reactor", "class A:\n    import twisted.internet.reactor"):
            found = self.check(reactor_violations, "relay.tap", source)
            self.assertEqual(found, ["relay.tap imports the reactor at module level"])
        lazy = "def f():\n    from twisted.internet import reactor"
        self.assertEqual(self.check(reactor_violations, "relay.tap", lazy), [])
