"""Primary-backup replication of *detached* requests, which outlive their connection and the node that runs them.

They are background responses, stored responses, the web page's responses, and batches. Each has an append-only log, its
*journal*. The primary, called the *origin*, writes it, and *followers* keep copies. An uploaded file needs the same
replication, so it is stored as a journal that has already ended: a `RequestCopy` or a `request_id` may stand for a file.

Read `journal` first, then `ledger`, which makes the decisions. `requests` carries them out on one node, and
`replication` in the mesh. A *table* indexes a node's copies and limits them (`store`, `disk`, `quotas`). A *storage* has a
table, and does its I/O (`storage`). `sealing` encrypts the copies on disk, and `ownership` says whose they are.
"""
