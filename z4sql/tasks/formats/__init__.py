"""The stored formats: the keys of the task store, the record of a task, and the parts of that record."""
