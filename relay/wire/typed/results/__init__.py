"""Makes the results of calls, streams, jobs and rooms agree with their return annotations.

    annotation ─▶ shape ─┬─▶ ``ResultConverter.convert`` ─▶ the value that is encoded
                         └─▶ ``relay.app.schemas`` ───────▶ the schema that is published

msgspec writes a value as its own class says, and pydantic as its annotation says. Neither can follow an annotation that
mixes their types, so relay reads it into a tree of *shapes*, from which both the reply and its description are made.

Modules:
    converter    ``ResultConverter``, through which every annotated result passes
    annotations  finds the type of a handler's result
    shapes       the tree, and the quick check that a value needs no change
    fields       reads the fields of structs, dataclasses, models and other records
    traversal    rebuilds a value that does need a change
"""
