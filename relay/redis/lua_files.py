"""Reads the Lua code in ``lua/``. Redis has no imports, so callers join shared files and a script's own file."""

from __future__ import annotations

from importlib.resources import files


def read_lua(name: str) -> str:
    """Return the code in ``lua/NAME.lua``. Comment lines are emptied, because a call may have to send the script."""
    source = files("relay.redis").joinpath(f"lua/{name}.lua").read_text("utf-8")
    return "".join("\n" if line.lstrip().startswith("--") else f"{line}\n" for line in source.splitlines())
