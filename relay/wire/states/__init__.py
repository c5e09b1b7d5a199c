"""Turns the state of a game room into the JSON values that its members are sent. Only a node uses this package.

``copying`` copies a state, and ``extension`` loads the optional C code that copies, compares and searches states.
"""
