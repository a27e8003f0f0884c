"""Plans for the loss of a node: repairs, backups, and the pause that users are told. Read `repair` first."""
