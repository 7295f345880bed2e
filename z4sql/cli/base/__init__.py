"""Argument parsing, connections, error reporting and output formatting that all commands share.

This package imports none of the other subpackages of `z4sql.cli`.
"""
