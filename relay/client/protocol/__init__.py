"""The client's protocol state machine.

It does no I/O. The ``core`` module processes input and returns a list of actions, which are defined in ``effects``.
``relay.client.driver`` performs those actions.
"""
