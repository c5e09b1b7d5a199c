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

# Runs "pip install" in .venv, with the versions in constraints.txt.
# It adds pip first if that is missing, as it is from the environments that uv creates.
install_into_venv() {
    if ! .venv/bin/python -c 'import pip' 2>/dev/null && ! .venv/bin/python -m ensurepip >/dev/null; then
        echo "$0: .venv has no pip; add it with 'uv pip install pip', or install python3-venv, and run $0 again" >&2
        return 2
    fi
    # Unlike --constraint, these variables also pin the setuptools that builds relay. An older pip applies the first to
    # builds too. A newer one needs the second, but refuses it if builds are not isolated.
    local pins=("PIP_CONSTRAINT=constraints.txt ${PIP_CONSTRAINT:-}")
    [[ -n ${PIP_NO_BUILD_ISOLATION:-} ]] || pins+=("PIP_BUILD_CONSTRAINT=constraints.txt ${PIP_BUILD_CONSTRAINT:-}")
    env "${pins[@]}" .venv/bin/python -m pip install --quiet --disable-pip-version-check "$@"
}
