"""Maintains the SQL replica and reads key ranges from it as Arrow batches.

`follower.SqlReplica` applies the peer's change feed. `store_scan.TaskSource` reads from the store,
`cached_scan.CachedSource` reads through the `column_cache.SegmentCache`, and `nearest.NearestSource` serves
the views. The `search_index.SearchIndex` lets a scan skip tasks. `builder.SegmentBuilder` fills the cache and
the index in the background.

This package may import `errors`, `context`, `values`, `catalog` and `planner.requests`, as well as the
store, the task records and the change feed.
"""
