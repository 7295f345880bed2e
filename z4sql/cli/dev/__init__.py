"""Commands that run a cluster on one machine: ``z4 dev``, ``z4 demo`` and ``z4 up``.

`LocalCluster` starts the peer processes, and the tests and benchmarks use it too. The package may import the
other subpackages of `z4sql.cli`.
"""
