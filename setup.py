"""Declares what ``pyproject.toml`` cannot: the plugin in Twisted's namespace, the C extensions and the manual."""

import runpy
import shutil
import sys
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py

PYTHON_MIN = (3, 14)

# With constraints.txt, pip would report conflicting dependencies instead of the unmet ``requires-python``.
if sys.version_info < PYTHON_MIN:
    found, needed = ("{}.{}".format(*each) for each in (sys.version_info, PYTHON_MIN))
    sys.exit(
        f"relay needs Python {needed} or newer, but this environment has {found}. Create one with a newer Python; "
        'for an existing site, see "Changing the version of Python" in docs/deployment/upgrading.md.'
    )


class BuildWithManual(build_py):
    """Adds the pages that ``relay docs`` prints. An editable installation reads them from the checkout."""

    def run(self) -> None:
        super().run()
        if self.editable_mode:
            return
        manual = runpy.run_path("relay/cli/manual.py")
        target = Path(self.build_lib, "relay", manual["DIRECTORY_IN_WHEEL"])
        if target.exists():
            shutil.rmtree(target)  # It may hold pages that have since been deleted.
        for page in manual["page_files"](Path()):
            (target / page).parent.mkdir(parents=True, exist_ok=True)
            shutil.copyfile(page, target / page)


setup(
    cmdclass={"build_py": BuildWithManual},
    # With package_dir set, an editable install adds this directory to sys.path instead of using an import hook.
    # ``twisted.plugin`` needs that to find ``twisted/plugins/relay_plugin.py`` in a checkout.
    package_dir={"": "."},
    packages=[*find_packages(include=["relay", "relay.*"]), "twisted.plugins"],
)
