"""Converts arguments, results and the values of steps to and from JSON without changing them.

`serializer` handles the values of one function. `notes` encodes one value, using `converters` and
`annotations`, and `equality` defines when the received value is equal to the original.
"""
