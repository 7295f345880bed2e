"""Argument parsing, connections, error reporting and output formatting that all commands share.

It imports none of the other subpackages of `z4sql.cli`.
"""
