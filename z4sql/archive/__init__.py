"""Copies finished tasks to Parquet files or a Delta Lake table.

The ``archiver`` module implements ``z4 archive`` as an ordinary client of the cluster. ``destination``
stores plain Parquet files, and ``delta`` stores a Delta Lake table. ``parquet`` defines the file schema, and
``paths`` defines which files belong to a namespace. ``reader`` finds the files for SQL queries.

Only ``archiver`` may import `z4sql.client`, because the peer and the SQL process use the other modules.
"""
