"""MySQL's operators and functions, with one module for each domain.

Each module registers the result type and the DuckDB SQL of its functions in `registry`. Code that the
engine calls in Python is registered in `python_code`. To add a function, list it in
``values/signatures.txt`` and register it in the module of its domain.

This package may import `expressions`, `typed` and `tree` from `lowering`, and the layers that `lowering`
may import.
"""
