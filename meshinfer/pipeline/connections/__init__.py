"""A runner's connections to other runners, origins and its agent. Read `neighbours` first."""
