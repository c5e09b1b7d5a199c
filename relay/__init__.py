"""relay: a real-time messaging server.

``docs/internals/architecture.md`` explains the layers, and follows one message through them.

For applications:
    app, hooks, rooms        handlers, hooks and game rooms
    interfaces, errors       the interfaces of plugins and of relay's parts, and the exceptions
    plugins, integration     where plugins are discovered, and what a protocol plugin can add
    client, backend          the client libraries, and a synchronous one for back ends
    celery, channels         the broker for Celery, and the channel layer for Django Channels
    testing, _pytest_plugin  a real node for an application's tests

Running a node:
    tap, cli, service        start it from twistd, the ``relay`` command, or another Twisted application
    config, config_auth      the settings
    node                     builds the node's services from the settings
    hosting                  calls the application's code
    admin                    the admin API, the console and monitoring

From the socket inwards:
    reactor                  Twisted on uvloop
    protocols, http, http2   listeners and transports
    wire, dialects, compat   relay's formats, standard protocols, and those of other systems
    core                     sessions, channels, calls and queues
    store, cluster, redis    storage, and the two ways to share it between nodes
    bridges, nat             brokers and registries; tunnels, files and direct paths

Support:
    util                     general helpers
    bench, test              ``relay bench``, and the tests
"""
