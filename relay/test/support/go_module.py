"""Lets a Go program use the client of any release, whichever path its module has."""

import re

FIRST_PATH = "relay.invalid/relay"
"""The module's path until ``bin/set-address`` has run."""


def module_path(sources):
    """Return the path of the Go module in a tree of relay's ``sources``."""
    text = (sources / "clients/go/go.mod").read_text("utf-8")
    return re.search(r"^module (\S+)", text, re.MULTILINE)[1]


def with_module_path(program, sources):
    """Return the text of a program that imports ``FIRST_PATH``, for building it inside the module of ``sources``."""
    return program.replace(FIRST_PATH, module_path(sources))


def manual_program(sources):
    """Return the whole program with which the manual in ``sources`` introduces the Go client."""
    page = (sources / "docs/reference/go-client.md").read_text("utf-8")
    return page.partition("```go\n")[2].partition("```")[0]
