"""Resolves the names in a syntax tree and infers the types of its expressions.

`bind.bind` returns a `BoundQuery`, in which every name refers to a `BoundColumn` or an item of a select
list. `expression_types.Types` computes types from the rules that operators and functions register.
`fold` evaluates common constant expressions.

This package may import `errors`, `context`, `values` and `parser`.
"""
