"""Reads the rows of each table from the store, its indexes, the column cache or the archive."""
