"""z4, a distributed database for tasks.

This module is also part of the ``z4sql-client`` distribution, so it must not import anything.
"""
