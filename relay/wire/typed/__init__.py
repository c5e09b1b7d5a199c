"""Handles the application's own types in bodies, results and stored values. ``relay.wire.bodies`` is the entry point.

protobuf_bodies        generated Protocol Buffers classes as message bodies
pydantic_bodies        pydantic's types as message bodies
pydantic_bytes         applies the serializers that are meant for JSON to a value that contains bytes
msgspec_forms          the bytes and decimals that pydantic would read differently
rounded_decimals       refuses a number that pydantic has rounded for a Decimal
pydantic_refusals      pydantic's errors, without the values that they quote
pydantic_large_bodies  keeps the refusal of a large body cheap
costly_shapes          finds the models for which that is not possible
costly_bodies          limits the size and depth of their bodies
pydantic_versions      warns about the versions of pydantic that relay is not tested with
nested_objects         finds the objects of certain classes in a value
pydantic_dataclasses   applies the serializers of pydantic's dataclasses, which msgspec ignores
value_differences      compares a value with its decoded copy
type_hints             finds the classes and constraints in a type annotation
unenforced             finds the parts of an annotation that relay would not apply
results                applies a handler's return annotation to its results
"""
