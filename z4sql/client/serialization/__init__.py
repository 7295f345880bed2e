"""Converts arguments, results and the values of steps to and from JSON without changing them.

`serializer` handles the values of one function, and `results` has the stored form of a result. `codec`
converts one value with pydantic, the `tags` and the `wrappers`. `equality` defines which differences are
acceptable. Only `codec`, `tags` and `wrappers` import pydantic, and `serializer` imports them on first use.
"""
