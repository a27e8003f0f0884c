"""Requests that outlive their connection and their *origin*, the node that runs them.

They are background responses, stored responses, the web page's responses, and batches. An uploaded file needs the same
replication, limits and tombstones. So it is stored as a journal that has already ended, and a `RequestCopy` or a
`request_id` may stand for a file.

Read `journal` first, then `ledger`, which makes the decisions. `requests` carries them out on one node, and
`replication` in the mesh. `storage` keeps the copies in memory or on disk, and `ownership` says whose they are.
"""
