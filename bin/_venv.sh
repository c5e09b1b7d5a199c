# Sourced by bin/run, bin/test and bin/image.
# The user may have made .venv, for example with uv, so nothing here deletes it.

is_supported() { "$1" -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null; }

# Prints $PYTHON, or else the first interpreter on the path that can run relay. Fails if that leaves none.
find_python() {
    local candidate candidates=(python3 python3.15 python3.14)
    [[ -z ${PYTHON:-} ]] || candidates=("$PYTHON")
    for candidate in "${candidates[@]}"; do
        if is_supported "$candidate"; then
            echo "$candidate"
            return
        fi
    done
    echo "$0: needs Python 3.14 or newer, and has tried: ${candidates[*]}." \
        "Install it, or give its path: PYTHON=/path/to/python3.15 $0" >&2
    return 2
}

# Creates .venv, or completes it if an earlier attempt of ours failed or was interrupted. Refuses an outdated one.
prepare_venv() {
    if [[ ! -x .venv/bin/python || -e .venv/relay-unfinished ]]; then
        create_venv
    fi
    if ! is_supported .venv/bin/python; then
        echo "$0: needs Python 3.14 or newer, but .venv has $(.venv/bin/python --version 2>&1);" \
            "delete $PWD/.venv, and run $0 again" >&2
        return 2
    fi
}

create_venv() {
    local python
    python=$(find_python)
    echo "creating .venv with $("$python" --version); installing into it takes about a minute, on the first run only"
    mkdir -p .venv
    # A failed attempt leaves an interpreter behind, so its presence does not show that the environment is complete.
    touch .venv/relay-unfinished
    if ! "$python" -m venv .venv; then
        echo "$0: cannot create .venv; if $python is from apt, install $(venv_package "$python"), and run $0 again" >&2
        return 2
    fi
    rm .venv/relay-unfinished
}

venv_package() { "$1" -c 'import sys; print("python{}.{}-venv".format(*sys.version_info))'; }

# Installs into .venv. The arguments must be ones that both "pip install" and "uv pip install" understand.
# It adds pip first if that is missing, as it is from the environments that uv creates.
install_into_venv() {
    if ! .venv/bin/python -c 'import pip' 2>/dev/null && ! .venv/bin/python -m ensurepip >/dev/null; then
        echo "$0: .venv has no pip; add it with 'uv pip install pip', or install $(venv_package .venv/bin/python)," \
            "and run $0 again" >&2
        return 2
    fi
    .venv/bin/python bin/_install.py "$@"
}
