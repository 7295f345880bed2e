"""Commands that work with tasks, namespaces, quotas, schedules and archives.

Of the other `z4sql.cli` subpackages, this package may import only `z4sql.cli.base`.
"""
