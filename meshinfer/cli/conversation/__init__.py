"""A chat in the terminal: it starts what is missing, reads messages and streams responses. Read `repl` first."""
