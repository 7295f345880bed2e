"""Converts arguments, results and the values of steps to and from JSON without changing them.

`serializer` handles the values of one function, and `results` has the stored form of a result. `codec`
converts one value with pydantic and the `tags`, and `equality` defines which differences are acceptable.
Only `codec` and `tags` import pydantic, and `serializer` imports them when it first needs them.
"""
