"""Commands that work with tasks, namespaces, quotas, schedules and archives.

It may import `z4sql.cli.base`.
"""
