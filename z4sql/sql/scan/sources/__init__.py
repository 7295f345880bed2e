"""Reads the rows of each table from the store, its indexes, the caches or the archive."""
