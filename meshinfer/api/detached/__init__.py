"""Background responses and the page's chat completions, which run on `jobs`. Read `worker` first."""
