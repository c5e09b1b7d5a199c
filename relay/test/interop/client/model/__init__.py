"""The model of clients: seeded sequences of operations and faults, played through every client against real nodes.

``steps`` draws a sequence, and ``player`` performs it through a driver, a ``network`` and the ``deployment``.
``program`` records what the application was told, and derives what it may believe. ``checks`` compares that with the
node. ``search`` plays many sequences at once and shrinks the failures.

The model holds handlers, token functions and links until a step releases them, so a sequence reaches the same states on
a slow machine as on a fast one. A step's wait only steers the sequence, and never decides the verdict.
"""
