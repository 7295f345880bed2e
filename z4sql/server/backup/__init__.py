"""Defines the backup file format, and implements offline restore and recovery.

`BackupInfo` describes a backup file. The ``restore`` module implements ``z4 restore`` and ``z4 recover``,
which work on the directories of a stopped peer. The ``directories`` module sets such a peer's data aside.

This package may import `z4sql.server.cluster`, `z4sql.tasks` and any package that those two may import.
"""
