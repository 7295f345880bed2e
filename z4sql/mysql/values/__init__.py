"""MySQL's types and values in plain Python, independent of any query.

`types` defines `SqlType`, `TableDefinition` and `ResultColumn`. `temporal`, `date_parsing` and `json_paths`
parse values, and `text_encoding` prints them. `warnings` collects a query's `Warnings`, and `signatures`
lists the functions with their argument counts.

This package may import `errors` and `memory`.
"""
