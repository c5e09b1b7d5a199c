"""``relay production``: derives the files for a project's servers from its development configuration.

Modules:
    command         the options, and the order of the work
    options         combines the options with the remembered ones, in the ``spellings`` that other programs expect
    site            the hosts and the public name, which later runs remember
    project         the project's settings, with the user's overrides for production
    access          keeps the access that was meant for development out of production
    secret_files    production's own secrets and API keys
    nodes           each node's configuration
    host_files      the files for nginx, systemd and the installation
    deploy_script   the script that brings those files to the hosts
    on_host         the decisions of the scripts that need a host's files or its node; it is copied to the hosts
    directory       writes the files, and protects the user's edits
    steps           the instructions that the command prints
    nginx_steps     those of them that prepare nginx's machine

Nothing is written until every check has passed.
"""
