"""Support for running in the application's process: forks, event loops, logs, hooks and the command line."""
