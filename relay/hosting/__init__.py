"""Calls the application's code: the handlers, hooks and tasks of plugins, rooms, components and in-process clients.

Modules:
    plugin_runner   runs a plugin's coroutines on Twisted, or as asyncio tasks
    asyncio_tasks   lets an asyncio task await Deferreds
    start_gate      holds a plugin's handlers and hooks until it has started
    call_timing     measures the application's code, and logs slow calls
    error_log       remembers the application's recent errors
    error_records   passes those errors to Python's ``logging``, for error trackers
    masked_exceptions  makes the stand-ins that those records carry
"""
