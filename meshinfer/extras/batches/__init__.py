"""Batches: the Files and Batches routes (`api/`), and `meshinfer batch`, which runs a table through them (`cli/`)."""
