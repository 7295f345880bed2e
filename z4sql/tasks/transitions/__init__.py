"""The state transitions of a task, which every replica applies identically."""
