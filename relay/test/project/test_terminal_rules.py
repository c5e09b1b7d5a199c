"""Checks that commands write only through ``relay.cli.terminal``, which escapes what goes to a terminal."""

import ast

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.source_tree import modules, nodes, within

WRITING_NAMES = frozenset(
    (
        *("print", "input", "pprint.pprint", "pprint.pp", "os.write", "os.writev", "getpass.getpass", "warnings.warn"),
        *("sys.stdout", "sys.stderr", "sys.__stdout__", "sys.__stderr__"),
        *("traceback.print_exc", "traceback.print_exception", "logging.StreamHandler", "logging.basicConfig"),
        *("click.echo", "click.secho", "click.echo_via_pager", "click.confirm", "click.prompt", "click.progressbar"),
        *("click.get_text_stream", "click.get_binary_stream", "click.open_file"),
    )
)

EXCEPTIONS = {
    "relay.cli._demo.tour": ({"logging.basicConfig"}, "it logs to a file"),
    "relay.cli.config_check": ({"sys.stderr"}, "it only redirects what the modules of rooms print"),
    "relay.cli.openapi": ({"sys.stderr"}, "it only redirects what the plugins print"),
    "relay.cli.output": ({"os.write", "sys.stdout"}, "`Output` must not block, and calls `escape` itself"),
    "relay.cli.production.on_host": ({"print"}, "it runs on the hosts without relay, and prints for shell scripts"),
}


def writing_names(tree):
    names = set()
    for node in nodes(tree):
        if isinstance(node, ast.ImportFrom):
            names.update(f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Name):
            names.add(node.id)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names.add(f"{node.value.id}.{node.attr}")
    return WRITING_NAMES & names


class TerminalRuleTests(SynchronousTestCase):
    def test_only_the_listed_modules_write_by_themselves(self):
        commands = [each for name, each in modules().items() if within(name, "relay.cli")]
        found = {module.name: names for module in commands if (names := writing_names(module.tree))}
        del found["relay.cli.terminal"]
        self.assertEqual(found, {name: names for name, (names, _) in EXCEPTIONS.items()})

    def test_other_ways_of_writing_are_found(self):
        for source in ("print(1)", "sys.stderr.write('')", "from click import secho", "map(click.echo, lines)"):
            self.assertTrue(writing_names(ast.parse(source)), source)
