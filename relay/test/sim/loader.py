"""An import hook that applies one mutant by compiling a production module from modified source, in memory.

The hook must be installed before that module is imported, so this file imports no production code.
"""

from __future__ import annotations

import importlib.machinery
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

from relay.test.sim.plants import PLANTS, Plant


class _PlantedLoader(SourceFileLoader):
    """Compiles the mutated source, without reading or writing a bytecode cache."""

    def __init__(self, plant: Plant, path: str) -> None:
        super().__init__(plant.module, path)
        self._plant = plant

    def get_code(self, fullname: str) -> CodeType:
        """Return the code of the mutated module."""
        path = self.get_filename(fullname)
        source = self.get_data(path).decode("utf-8")
        return compile(self._plant.apply(source), path, "exec", dont_inherit=True)


class _Finder(MetaPathFinder):
    """Intercepts the import of the module to mutate."""

    def __init__(self, plant: Plant) -> None:
        self._plant = plant

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec for the mutated module, or None for any other module."""
        if fullname != self._plant.module:
            return None
        found: Any = PathFinder.find_spec(fullname, path, target)
        return importlib.machinery.ModuleSpec(fullname, _PlantedLoader(self._plant, found.origin), origin=found.origin)


def plant(name: str) -> None:
    """Install the named mutant in this process. Raise KeyError if there is no such mutant."""
    chosen = PLANTS[name]
    assert chosen.module not in sys.modules, f"{chosen.module} is imported already"
    sys.meta_path.insert(0, _Finder(chosen))
