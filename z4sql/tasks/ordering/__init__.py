"""The order in which tasks start: the time indexes, and the lanes that hold tasks back."""
