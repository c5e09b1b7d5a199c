"""Checks that relay leaves the reactor's thread pool and asyncio's default executor to the application."""

import ast

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.source_tree import modules, nodes, within

BORROWING_NAMES = frozenset(
    (
        *("getThreadPool", "deferToThread", "callInThread", "callMultipleInThread", "suggestThreadPoolSize"),
        *("nameResolver", "installNameResolver", "installResolver", "getHostByName", "adbapi"),
        *("to_thread", "run_in_executor", "set_default_executor"),
    )
)
"""``test_dialing_rules`` covers the endpoints, agents and asyncio functions that look up a name when they connect."""

EXEMPT_PACKAGES = ("relay.cli", "relay.bench", "relay.hosting")
"""The first two run outside a node, and the last runs the application's own code."""

EXCEPTIONS = {
    "relay.client.files.receiving": ({"to_thread"}, "the application calls it, for its own files"),
    "relay.client.files.sending": ({"to_thread"}, "the application calls it, for its own files"),
    "relay.util.name_resolution": ({"getThreadPool", "nameResolver"}, "it recognizes the default resolver"),
    "relay.util.socket_watcher": ({"run_in_executor"}, "it passes an executor of its own"),
}


def borrowing_names(tree):
    names = set()
    for node in nodes(tree):
        if isinstance(node, ast.ImportFrom):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute):
            names.add(node.attr)
    return BORROWING_NAMES & names


class ThreadRuleTests(SynchronousTestCase):
    def test_only_the_listed_modules_name_the_threads_of_the_application(self):
        found = {}
        for name, module in modules().items():
            source = module.path.read_text("utf-8")
            is_exempt = any(within(name, package) for package in EXEMPT_PACKAGES)
            # Parsing is slow, and few modules mention any of the names.
            if not is_exempt and any(word in source for word in BORROWING_NAMES):
                found[name] = borrowing_names(module.tree)
        self.assertEqual(
            {name: names for name, names in found.items() if names},
            {name: names for name, (names, _) in EXCEPTIONS.items()},
            "use a pool of relay.util.threads, or relay.util.name_resolution",
        )

    def test_each_way_to_name_a_function_is_found(self):
        for source, name in (
            ("from twisted.internet.threads import deferToThread as defer", "deferToThread"),
            ("def pool(reactor): return reactor.getThreadPool()", "getThreadPool"),
            ("import asyncio; asyncio.to_thread(print)", "to_thread"),
        ):
            self.assertEqual(borrowing_names(ast.parse(source)), {name})
