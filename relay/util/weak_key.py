"""Lets an object of a compiled class, which allows no weak references, have entries in weak tables."""


class WeakKey:
    """A key for ``WeakKeyDictionary``. Its owner holds the only reference, so its entries vanish with that owner."""

    __slots__ = ("__weakref__",)
