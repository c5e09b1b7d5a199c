"""``relay production``: derives the files for a project's servers from its development configuration.

Modules:
    command         the options, and the order of the work
    site            the hosts and the public name, which later runs remember
    project         the project's settings, with the user's overrides for production
    access          keeps the access that was meant for development out of production
    secret_files    production's own secrets and API keys
    nodes           each node's configuration
    host_files      the files for nginx, systemd and the installation
    directory       writes the files, and protects the user's edits
    steps           the instructions that the command prints
    nginx_steps     those of them that prepare nginx's machine

Nothing is written until every check has passed.
"""
