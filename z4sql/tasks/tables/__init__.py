"""The replicated state other than tasks, with one module for each kind of row."""
