"""Turns one mutant on, and records which mutants a test reaches, in a file that all its processes map into memory."""

import mmap

REACHED = 1
ACTIVE = 2


class Switches:
    """Holds one byte for each mutant, indexed by its number. Mutated modules call the first three methods."""

    def __init__(self, path):
        with open(path, "r+b") as file:
            self._states = mmap.mmap(file.fileno(), 0)

    def reach(self, number):
        """Record that a mutant would change the program's behaviour here, and return whether it is turned on."""
        if self._states[number] == ACTIVE:
            return True
        self._states[number] = REACHED
        return False

    def negate(self, number, value):
        """Return the value of a condition, or its opposite if the mutant is turned on."""
        return not value if self.reach(number) else value

    def force(self, number, value, forced):
        """Return the value of a condition, or ``forced`` if the mutant is turned on.

        A condition that has that value anyway does not reach the mutant, so that only the tests in which a guard
        takes effect are run against its removal.
        """
        if bool(value) == forced:
            return value
        return forced if self.reach(number) else value

    def reset(self, active=None):
        """Forget what was reached, and turn on only the mutant with the number ``active``, if there is one."""
        self._states[:] = bytes(len(self._states))
        if active is not None:
            self._states[active] = ACTIVE

    def find_reached(self):
        """Return the numbers of the mutants that were reached since the last reset."""
        return [number for number, state in enumerate(self._states[:]) if state == REACHED]
