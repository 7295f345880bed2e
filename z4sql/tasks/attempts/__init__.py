"""The results of earlier attempts that are stored in a task's record: its `failures` and its `steps`."""
