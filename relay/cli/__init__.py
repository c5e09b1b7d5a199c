"""The ``relay`` command line.

``main`` lists the commands and imports each on demand. Most have one module that declares their options and a ``*_run``
module with the implementation, which keeps ``--help`` fast. ``admin`` generates commands from the admin API's
operations. ``output``, ``progress`` and ``exit_codes`` are shared helpers.
"""
