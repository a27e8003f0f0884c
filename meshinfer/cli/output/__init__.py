"""What commands print: errors, tables, progress, and texts about the mesh. Read `terminal` first."""
