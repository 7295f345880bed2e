"""Defines the tables, views and help topics of the `z4` database.

`Z4Catalog` passes them to the MySQL front end. The columns are listed in ``z4_tables.txt``, and the rows come
from `scan`.

This package may import the front end's `values` and `dictionary`, `z4sql.proto` and `z4sql.tasks`.
"""
