"""Simulated time, processes, threads, TCP and disks, and their substitution for the real ones.

The substitutions are global and permanent, so a pytest process must not apply them.
"""
