"""Compiles the modules that ``relay/compiled.py`` lists, with mypyc. The working directory must be the project's.

mypyc translates the modules into C as one unit. That becomes one shared library, and a small one for each module,
which Python imports in preference to the source. setuptools would compile a library's files one after another, and
all of them each time, so this module calls the C compiler itself.

The environment variable ``RELAY_COMPILE`` decides whether a wheel is compiled. With 1, the build fails unless it is,
and with 0 it never is.

Run as a script, this module compiles the project in place. ``bin/compile`` does that in a copy of the checkout. Never
do it in the checkout itself, where the libraries would hide every later change to the source.
"""

import functools
import gc
import hashlib
import importlib.metadata
import importlib.util
import multiprocessing
import os
import re
import runpy
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
from concurrent.futures import BrokenExecutor, ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

COMPILES_BY_DEFAULT = True
"""Whether a build without ``RELAY_COMPILE`` compiles, if it can."""
TYPE_CHECKER_PACKAGES = ("mypy", "mypy-zope", "types-pyyaml")
MYPY_OPTIONS = [
    "--config-file=pyproject.toml",
    f"--cache-dir={os.devnull}",
    # The other modules matter only for their types.
    "--follow-imports=silent",
    # An isolated build has none of the extras.
    "--ignore-missing-imports",
    # What is redundant depends on the versions of Python and the libraries, which the user chooses.
    "--no-warn-unused-ignores",
    "--no-warn-redundant-casts",
    "--no-warn-unused-configs",
]
C_FLAGS = [
    # Only the entry points are exported, so that calls between the files are direct.
    "-fvisibility=hidden",
    # Calls of Python's own functions then take one jump instead of two.
    "-fno-plt",
    # Nobody can act on a warning about generated code, and mypyc would make it an error.
    "-w",
]
KEEPS_FOR_REUSE = re.compile(r"if \(\w+_free_instance == NULL\) \{")


class CompileError(Exception):
    """The modules cannot be compiled. The message says why."""


def is_demanded() -> bool:
    """Return whether the build must fail unless it compiles."""
    return os.environ.get("RELAY_COMPILE") == "1"


@functools.cache
def should_compile() -> bool:
    """Return whether a wheel is to be compiled. Exit if that is demanded but impossible."""
    request = os.environ.get("RELAY_COMPILE", "")
    if request not in ("", "0", "1"):
        sys.exit(f"RELAY_COMPILE must be 0 or 1, not {request!r}")
    if request == "0" or not (request or COMPILES_BY_DEFAULT):
        return False
    try:
        check_toolchain()
    except CompileError as error:
        give_up(error)
        return False
    return True


def give_up(error: CompileError) -> None:
    """Exit if compiling is demanded, and otherwise say that the build goes on without it."""
    if is_demanded():
        sys.exit(f"relay cannot be compiled: {error}. To install it uncompiled instead, set RELAY_COMPILE=0.")
    print(f"relay is not compiled, and so will be slower: {error}.", file=sys.stderr)


def list_requirements() -> list[str]:
    """Return the packages that compiling needs: the pinned mypy, and relay's dependencies, whose types it reads."""
    project = _read_project()
    pins = [each for each in project["optional-dependencies"]["test"] if _name_of(each) in TYPE_CHECKER_PACKAGES]
    return [*pins, *project["dependencies"]]


def _list_packages_of_extras() -> list[str]:
    """Return the import names of the installed libraries that only an extra asks for."""
    optional = {_name_of(each) for extra in _read_project()["optional-dependencies"].values() for each in extra}
    optional -= set(map(_name_of, list_requirements()))
    owners = importlib.metadata.packages_distributions()
    return [package for package, names in owners.items() if optional.issuperset(map(_name_of, names))]


def _read_project() -> dict:
    return tomllib.loads(Path("pyproject.toml").read_text("utf-8"))["project"]


def _name_of(requirement: str) -> str:
    return re.split(r"[^\w.-]", requirement)[0].lower().replace("_", "-")


def check_toolchain() -> None:
    """Raise ``CompileError`` unless this machine can build an extension module."""
    if sys.platform == "win32" or sys.implementation.name != "cpython":
        raise CompileError("that needs CPython on a POSIX system")
    with tempfile.TemporaryDirectory() as directory:
        source = Path(directory, "probe.c")
        source.write_text("#include <Python.h>\n")
        try:
            _run([*_compiler_command(), "-c", str(source), "-o", f"{source}.o"])
            _run([*_linker_command(), f"{source}.o", "-o", f"{source}.so"])
        except CompileError:
            packages = f"gcc libc6-dev python{sysconfig.get_python_version()}-dev"
            raise CompileError(f"install a C compiler and Python's headers (on Debian, {packages})") from None


def build(target: Path, scratch: Path) -> None:
    """Compile the modules, and put their libraries below ``target``. It gets all of them or none.

    Args:
        scratch: The directory for intermediate files. A later build reuses those that would be the same.

    Raises:
        CompileError: If mypyc or the C compiler has failed.
    """
    unit, *shims = _generate_c(scratch / "c")
    # mypyc forgets to name the directory of its headers if the unit is in a package.
    header_directory = scratch / "c" / "relay"
    headers = [path.read_bytes() for path in sorted(header_directory.glob("*.h"))]
    includes = [f"-I{directory}" for directory in (*unit.include_dirs, header_directory)]
    flags = [*unit.extra_compile_args, *C_FLAGS, *includes]
    objects = ObjectCache(scratch / "objects", [*_compiler_command(), *flags])
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    with tempfile.TemporaryDirectory() as staging:

        def link(name: str, object_files: list[Path]) -> None:
            library = Path(staging, name.replace(".", "/") + suffix)
            library.parent.mkdir(parents=True, exist_ok=True)
            _run([*_linker_command(), *map(str, object_files), "-o", str(library)])

        with ThreadPoolExecutor(os.process_cpu_count()) as pool:
            # The largest files start first, so that the processors finish together.
            sources = sorted(unit.sources, key=os.path.getsize, reverse=True)
            unit_objects = pool.map(lambda source: objects.compile(source, headers), sources)
            linked_shims = pool.map(lambda shim: link(shim.name, [objects.compile(*shim.sources, [])]), shims)
            link(unit.name, sorted(unit_objects))
            list(linked_shims)  # This raises their errors.
        # ``copytree`` would give the target the permissions of the temporary directory, which only its owner may read.
        for library in Path(staging).rglob(f"*{suffix}"):
            destination = target / library.relative_to(staging)
            destination.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(library, destination)
    objects.delete_unused()


class ObjectCache:
    """Compiles C files with ``command``, unless ``directory`` has the result from an earlier build."""

    def __init__(self, directory: Path, command: list[str]) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._command = command
        self._used: set[Path] = set()

    def compile(self, source: str, headers: list[bytes]) -> Path:
        """Return the object file for ``source``, which includes generated headers with these contents."""
        from mypy.version import __version__  # It stands for the headers of mypyc's own runtime.

        digest = hashlib.sha256(repr((self._command, sys.version, __version__)).encode())
        for content in (Path(source).read_bytes(), *headers):
            digest.update(content)
        object_file = self._directory / f"{Path(source).stem}-{digest.hexdigest()[:16]}.o"
        if not object_file.exists():
            unfinished = object_file.with_suffix(".part")
            _run([*self._command, "-c", source, "-o", str(unfinished)])
            unfinished.rename(object_file)
        self._used.add(object_file)
        return object_file

    def delete_unused(self) -> None:
        """Delete the files that this build has not needed."""
        for path in set(self._directory.iterdir()) - self._used:
            path.unlink()


def _generate_c(directory: Path) -> list:
    """Run mypyc, and return its ``setuptools.Extension`` objects: that of the unit, and then one for each module."""
    if importlib.util.find_spec("mypyc") is None:
        raise CompileError("mypy is missing; let the installer isolate the build, or install it first")
    # A process of its own returns mypy's memory before the C compiler starts, and need not free it object by object.
    with ProcessPoolExecutor(1, multiprocessing.get_context("fork")) as pool:
        try:
            return pool.submit(_run_mypyc, directory).result()
        except SystemExit as error:  # That is how mypyc fails.
            raise CompileError(error.code if isinstance(error.code, str) else "mypyc has reported errors") from None
        except BrokenExecutor:
            raise CompileError("mypyc was killed, probably for lack of memory") from None


def _run_mypyc(directory: Path) -> list:
    from mypy.fscache import FileSystemCache
    from mypyc import build as mypyc
    from mypyc.options import CompilerOptions

    gc.disable()  # Nearly all of mypy's objects are needed until the end.
    listing = runpy.run_path("relay/compiled.py")
    arguments = [*MYPY_OPTIONS, *(name.replace(".", "/") + ".py" for name in listing["MODULES"])]
    settings = {"multi_file": True, "target_dir": str(directory), "group_name": listing["UNIT"]}

    # ``mypycify`` would take these steps too, but would have mypy check the body of every imported function.
    compiler_options, files = CompilerOptions(**settings), FileSystemCache()
    sources, _, options = mypyc.get_mypy_config(arguments, None, compiler_options, files)
    options.per_module_options["*.*"] = {"preserve_asts": False}
    for source in sources:
        options.per_module_options[source.module]["preserve_asts"] = True
    # The tested code must be the same as the shipped code, so it may not depend on which extras are installed.
    for package in _list_packages_of_extras():
        options.per_module_options[f"{package}.*"] = {"follow_imports": "skip", "follow_imports_for_stubs": True}
    groups = mypyc.construct_groups(sources, False, True, listing["UNIT"])
    c_files, _, runtime_files = mypyc.generate_c(sources, options, groups, files, compiler_options)

    c_files = [[(name, _forbid_reuse(code)) for name, code in group] for group in c_files]
    generated = c_files, [(each.path, each.include_dirs, each.internal) for each in runtime_files]
    return mypyc.mypycify(arguments, opt_level="2", debug_level="0", skip_cgen_input=generated, **settings)


def _forbid_reuse(code: str) -> str:
    """Return the generated ``code`` without the branches that keep a freed closure or generator for the next call.

    mypyc has no option for that. It offers the object before it has cleared the variables, and clearing one can run a
    finalizer or another thread. A call from there would take the object, and then lose its own variables.
    """
    return KEEPS_FOR_REUSE.sub("if (0) {", code)


def _compiler_command() -> list[str]:
    """Return the C compiler and its flags for an extension module. ``CC`` and ``CFLAGS`` work as with setuptools."""
    compiler = os.environ.get("CC") or sysconfig.get_config_var("CC")
    flags = [sysconfig.get_config_var("CFLAGS"), sysconfig.get_config_var("CCSHARED"), os.environ.get("CFLAGS", "")]
    includes = [f"-I{sysconfig.get_path(name)}" for name in ("include", "platinclude")]
    return [*shlex.split(" ".join([compiler, *flags])), *includes]


def _linker_command() -> list[str]:
    command = sysconfig.get_config_var("LDSHARED")
    if compiler := os.environ.get("CC"):
        command = command.replace(sysconfig.get_config_var("CC"), compiler, 1)
    return shlex.split(f"{command} {os.environ.get('LDFLAGS', '')}")


def _run(command: list[str]) -> None:
    try:
        result = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    except OSError as error:
        raise CompileError(f"cannot run {command[0]}: {error}") from None
    if result.returncode != 0:
        raise CompileError(f"{shlex.join(command)} has failed:\n{result.stdout}")


if __name__ == "__main__":
    try:
        check_toolchain()
        build(Path(), Path("build", "mypyc"))
    except CompileError as error:
        sys.exit(f"relay cannot be compiled: {error}")
