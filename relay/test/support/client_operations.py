"""Finds the public operations of each client, and reads which of them the model of clients draws or exempts."""

import re
import tomllib

from relay.test.support.paths import DATA, PACKAGE, ROOT


def find_in_python():
    """Yield the methods in the reference, which is generated from the code, and defines what is public."""
    page = (ROOT / "docs/reference/python-client.md").read_text("utf-8")
    for section in re.split(r"^### `", page, flags=re.MULTILINE)[1:]:
        cls = section.partition("`")[0].rpartition(".")[2]
        for name in re.findall(r"^(?:#### `\w+\.|- `(?:async )?(?=\w+\())(\w+)", section, re.MULTILINE):
            yield f"{cls}.{name}"


def find_in_javascript():
    """Yield the functions and methods in the type declarations, also those of the objects that methods return."""
    for path in (PACKAGE / "client" / "browser").glob("*.d.ts"):
        text = re.sub(r"/\*.*?\*/", "", path.read_text("utf-8"), flags=re.DOTALL)
        yield from re.findall(r"^export function (\w+)", text, re.MULTILINE)
        for owner, body in re.findall(r"^export (?:class|interface) (\w+)(.*?)^}", text, re.MULTILINE | re.DOTALL):
            for name in re.findall(r"(?:^  |Promise<\{ )(?!constructor)(\w+)[<(]", body, re.MULTILINE):
                yield f"{owner}.{name}"


def find_in_go():
    """Yield the exported methods of exported types, and the functions that take a context. The others are options."""
    for path in (ROOT / "clients" / "go").glob("*.go"):
        if not path.name.endswith("_test.go"):
            text = path.read_text("utf-8")
            yield from re.findall(r"^func ([A-Z]\w*)\(\s*ctx ", text, re.MULTILINE)
            yield from map(".".join, re.findall(r"^func \(\w+ \*?([A-Z]\w*)\) ([A-Z]\w*)", text, re.MULTILINE))


FINDERS = {"python": find_in_python, "javascript": find_in_javascript, "go": find_in_go}


def load_classification():
    return tomllib.loads((DATA / "client_operations.toml").read_text("utf-8"))
