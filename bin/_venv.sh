# Sourced by bin/run and bin/test. The user may have made .venv, for example with uv, so nothing here deletes it.

# Whether .venv has yet to be created, or an earlier attempt of ours to create it failed or was interrupted.
venv_is_unfinished() { [[ ! -x .venv/bin/python || -e .venv/relay-unfinished ]]; }

# Creates or completes .venv with the interpreter $1.
create_venv() {
    mkdir -p .venv
    # A failed attempt leaves an interpreter behind, so its presence does not show that the environment is complete.
    touch .venv/relay-unfinished
    if ! "$1" -m venv .venv; then
        echo "$0: cannot create .venv; on Debian and Ubuntu, install python3-venv, and run $0 again" >&2
        return 2
    fi
    rm .venv/relay-unfinished
}

# Installs into .venv. The arguments must be ones that both "pip install" and "uv pip install" understand.
# It adds pip first if that is missing, as it is from the environments that uv creates.
install_into_venv() {
    if ! .venv/bin/python -c 'import pip' 2>/dev/null && ! .venv/bin/python -m ensurepip >/dev/null; then
        echo "$0: .venv has no pip; add it with 'uv pip install pip', or install python3-venv, and run $0 again" >&2
        return 2
    fi
    .venv/bin/python bin/_install.py "$@"
}
