"""MySQL's data dictionary: its system tables, system variables and character sets.

The application adds its own tables and help topics in a subclass of `catalog.ServerCatalog`. The definitions
are in the ``.txt`` and ``.toml`` files, and `statements.system_rows` computes the rows of the system tables.

This package may import `errors` and `values`.
"""
