"""Calls the application's code: the handlers, hooks and tasks of plugins, rooms, components and in-process clients.

    Host ──has──▶ Entry ──invoke──▶ the function, in a context of its own ─┬─ returns ─▶ its result
    one per       one per handler,                                         └─ waits, or starts a thread ─▶ Invocation
    process       hook, task or callback

Everything in the node that calls the application does so through an ``Entry``. That gives each call its own context
variables, reports its unexpected exception, and runs its coroutine on Twisted or as an asyncio task. An ``Invocation``
is created only for a call that is still at work when its function has returned, so a plain call stays cheap.
``docs/reference/plugin-behavior.md`` states what the application can rely on.

Calling:
    host               the state that all entries share: the base context, and the running invocations
    entry              calls one piece of the application's code, and reports its failures
    plugin_hook        calls a hook through its entry, and converts its outcome for the router
    awaiting           the coroutines through which an entry waits
    invocation         one call that is waiting, or has threads
    contexts           the context variables that relay itself sets, and the context that a message's hooks share
    sentry_scopes      gives each invocation its own copy of Sentry's scopes
    start_gate         holds a plugin's handlers and hooks until it has started
    time_limit         gives up on a hook that takes too long
    limits             counts running work, and reports a limit that has been reached

asyncio and threads:
    asyncio_choice     the ``@use_asyncio`` decorator
    asyncio_tasks      lets an asyncio task await Deferreds
    portable_deferred  a Deferred that any asyncio task can await
    threads            ``run_in_thread``, and the tracking of the application's threads

Observing:
    call_timing        measures the application's code, and logs slow calls
    error_log          remembers the application's recent errors
    error_records      passes those errors to Python's ``logging``, for error trackers
    masked_exceptions  makes the stand-ins that those records carry
    stacks             describes where an invocation is waiting
"""
