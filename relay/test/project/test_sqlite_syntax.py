"""Checks the store's SQL for syntax that SQLite 3.34, the oldest supported version, does not have."""

import ast
import re
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay import store

NEWER_SYNTAX = re.compile(
    r"\b(RETURNING|MATERIALIZED|STRICT|RIGHT JOIN|FULL JOIN|DISTINCT FROM|unixepoch|octet_length)\b|->>"
)


class SqliteSyntaxTests(SynchronousTestCase):
    def test_no_statement_needs_a_newer_version(self):
        for path in Path(store.__file__).parent.glob("sqlite/**/*.py"):
            for node in ast.walk(ast.parse(path.read_text())):
                if isinstance(node, ast.Constant) and isinstance(node.value, str):
                    self.assertIsNone(NEWER_SYNTAX.search(node.value), path)
                    if "HAVING" in node.value:
                        self.assertIn("GROUP BY", node.value, path)
