"""The ``relay`` command line.

``main`` lists the commands and imports each on demand. Most commands are split into two modules: one declares the
options, and a ``*_run`` module contains the implementation. ``--help`` is fast because it does not import the
implementation. ``admin`` generates commands from the admin API's operations. ``output``, ``progress`` and
``exit_codes`` are shared helpers. ``reloader`` is the supervisor of ``relay run --reload``.
``restart_check`` is the program with which a running node checks that it could restart.
"""
