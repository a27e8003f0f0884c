"""Background responses and the page's chat completions, which `jobs` replicates and takes over. Read `worker` first."""
