"""Settings as people write them, and the file that keeps them. Read `settings_file` first."""
