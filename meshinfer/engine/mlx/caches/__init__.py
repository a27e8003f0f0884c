"""A stage's KV caches: batches, formats, snapshots, and blocks for the disk. Read `kv_cache` first."""
