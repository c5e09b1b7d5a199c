"""Configuration checks, and the preflight checks that run before a node starts.

Entry points:
    config, common                   run the checks that span several settings, with shared helpers
    preflight                        tries the host's ports and directories
    connections, findings            try outside systems, for ``relay config check --connect``

The sections of the configuration:
    listeners, auth, guests, limits  admitting clients
    channels, queues                 messages and jobs
    rooms                            the store for checkpoints
    key_groups, config_sources       keys and documents
    cluster, redis                   several nodes
    brokers, webhooks, egress_proxy  outside systems
    log_export, tracing              telemetry
    windows                          settings that Windows cannot honour

The application:
    plugin_settings, model_shapes    a plugin's settings, as a struct or a pydantic model
    components, singletons           the ``components`` section, and whether elections can be held
    declarations, hook_names         declarations and misspelt hooks that relay will not use
    missing_code                     plugins and classes that do not exist, for ``node.check``
    read_hooks                       the channels that plugins guard, or only appear to

Settings with surprising effects, which are errors if they leave the node open:
    warnings, per_node               general warnings, and features that nodes do not share
    guards                           access rules that have no effect
    costly_models                    pydantic models with which one message could end the node
    missing_access                   logins that are refused or useless for lack of permissions
    logouts                          users whom the keys cannot log out
    user_budget                      budgets that still let one user fill the store
    secrets, published_directories   badly copied secrets, and published files that are private or hidden
"""
