"""Times each feature through the interface that users call. `benchmarks.features.table` lists them."""
