"""Process-wide concerns: the main service, signals, log output and privileges.

Starting:
    main                             the top-level service; start here
    reactor, windows_reactor         install the reactor
    privileges, directories          drop root's rights, and keep relative paths in place
    banner, systemd_notify           tell the user and the service manager that the node runs

Running:
    early_signals, signals           signals before and after the start
    reload_answer                    tells ``systemctl reload`` whether the node has reloaded
    logs, stdlib_logging             log output, and the bridge from Python's ``logging``
    standard_streams                 ``sys.stdout`` and ``sys.stderr``, which lead to the log
    fd_limit                         the limit on open files
    garbage_collection, data_size    free memory, and estimate how much relay's own data takes
    forks                            undoes the node's changes in a forked child

Ending:
    ending, watchdog                 end the process, even if its main thread is blocked
    restart, kept_sockets            start again with the listening sockets still open
    reload_supervisor                tells ``relay run --reload`` how long a stop may take
"""
