"""Turns the text of a statement into tokens, and the tokens of a query into a syntax tree.

`tokens.read_statement` splits any statement as MySQL does and returns a `Statement`. `grammar.parse_query`
builds a tree of sqlglot nodes in which no name is resolved yet. `nodes` has helpers for reading such trees.

This package may import `errors` and `values`.
"""
