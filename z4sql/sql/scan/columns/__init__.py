"""Decodes task records into Arrow columns, and filters, counts and ranks their rows."""
