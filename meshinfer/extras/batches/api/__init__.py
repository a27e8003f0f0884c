"""OpenAI's Files and Batches, which are detached requests on disk (`jobs`). Read `job` first."""
