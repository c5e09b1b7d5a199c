"""Finds the pages of the manual, in a checkout or in an installed wheel.

The pages are kept in ``docs``. ``setup.py`` copies them into the wheel, below ``relay/_manual``, with the paths that
they have in a checkout. It runs this module before relay is installed, so import only the standard library here.
"""

from __future__ import annotations

from difflib import get_close_matches
from pathlib import Path
from typing import Final

PACKAGE: Final = Path(__file__).resolve().parent.parent
PAGE_PATTERNS: Final = ("docs/*.md", "docs/*/*.md", "docs/relay.proto", "CHANGELOG.md")
"""The pages' paths in a checkout. An error of the gRPC API refers to ``relay.proto``."""
DIRECTORY_IN_WHEEL: Final = "_manual"
SUGGESTIONS_MAX: Final = 5


def page_files(root: Path) -> list[Path]:
    """Return the files of the manual below ``root``, which has the layout of a checkout."""
    return sorted(file for pattern in PAGE_PATTERNS for file in root.glob(pattern))


def installed_pages() -> dict[str, Path]:
    """Return each page's file by its name, such as ``guides/plugins``. A build from a partial checkout has none."""
    is_checkout = (PACKAGE.parent / "setup.py").is_file() and not (PACKAGE / DIRECTORY_IN_WHEEL).exists()
    root = PACKAGE.parent if is_checkout else PACKAGE / DIRECTORY_IN_WHEEL
    return {page_name(file.relative_to(root).as_posix()): file for file in page_files(root)}


def page_name(path: str) -> str:
    """Return the name of the page to which a message or a link refers, as with ``../guides/plugins.md#hooks``."""
    # A path that is copied from a sentence can end with its punctuation.
    name = path.partition("#")[0].rstrip(".,;:")
    return name.lstrip("./").removeprefix("docs/").removesuffix(".md")


def matching_names(name: str, names: list[str]) -> list[str]:
    """Return the pages that ``name`` can mean. A link within a directory of the manual omits that directory."""
    if name in names:
        return [name]
    return [each for each in names if _without_directory(each) == name]


def similar_names(name: str, names: list[str]) -> list[str]:
    """Return the pages that a misspelt or incomplete name may have meant, the most similar first."""
    wanted = _without_directory(name).lower()
    if not wanted:
        return []
    short_names = {each: _without_directory(each).lower() for each in names}
    close = get_close_matches(wanted, set(short_names.values()), cutoff=0.7)
    similar = [each for candidate in close for each in names if short_names[each] == candidate]
    similar += [each for each in names if wanted in each and each not in similar]
    return similar[:SUGGESTIONS_MAX]


def _without_directory(name: str) -> str:
    return name.rpartition("/")[2]
