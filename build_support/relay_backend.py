"""The build backend: that of setuptools, which also asks for mypyc if it is going to compile.

``pyproject.toml`` cannot list those requirements, because an editable installation would then download them too.
"""

from setuptools import build_meta
from setuptools.build_meta import (
    build_editable,
    build_sdist,
    build_wheel,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)

import relay_mypyc

__all__ = [
    "build_editable",
    "build_sdist",
    "build_wheel",
    "get_requires_for_build_editable",
    "get_requires_for_build_sdist",
    "get_requires_for_build_wheel",
    "prepare_metadata_for_build_editable",
    "prepare_metadata_for_build_wheel",
]


def get_requires_for_build_wheel(config_settings: dict[str, str | list[str] | None] | None = None) -> list[str]:
    """Return what must be installed before ``build_wheel`` is called."""
    requirements = build_meta.get_requires_for_build_wheel(config_settings)
    if relay_mypyc.should_compile():
        requirements += relay_mypyc.list_requirements()
    return requirements
