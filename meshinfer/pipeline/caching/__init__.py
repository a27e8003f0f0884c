"""A stage's prefix cache, in memory and on disk, and how a session resumes from it. Read `prefix_cache` first."""
