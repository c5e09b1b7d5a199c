"""Writes the generated pages of ``docs/reference``."""

from relay.test.support.paths import DOCS
from relay.test.tools.reference import PAGES, generate

if __name__ == "__main__":
    for name in PAGES:
        (DOCS / "reference" / name).write_text(generate(name), "utf-8")
