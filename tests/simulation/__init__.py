"""A deterministic simulation of whole peers, with an operator, an application and faults.

The real `Peer` and `AsyncClient` run in one operating system process, with the real HTTP/2 code and RocksDB.
The package `virtual` provides their time, threads, network and disks. Start reading at `world`.

A run uses the following modules:

- `plan` derives the settings and the sequence of actions from a seed. `cases` has scripted runs.
- `machine` runs one peer, and `cluster` holds the machines that are meant to be members.
- `procedures` follows the guide for operators, while `faults` interrupts it.
- `application` writes and verifies tasks and keys, and `checks` inspects the peers.
- `journal` merges the logs of all processes, and records the first failure.
- `runner` gives each run its own operating system process.

SQL, TLS, uvloop, grpcio, `Worker`, wrong clocks, full disks and heavy load are not simulated.
"""
