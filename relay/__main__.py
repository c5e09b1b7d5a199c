"""Makes ``python -m relay`` the same as the ``relay`` command."""

from relay.cli.main import main

if __name__ == "__main__":
    main()
