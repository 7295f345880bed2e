"""The servers, load clients, workloads and reports that the benchmarks share."""
