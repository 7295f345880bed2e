"""Defines the tables, system variables and character sets that exist.

`Z4Catalog` finds a `TableDefinition` by name. The definitions are in the ``.txt`` and ``.toml`` files. Rows
come from `scan`, or from `statements.system_rows` for system tables.

This package may import `errors`, `values` and `z4sql.tasks.formats.record`.
"""
