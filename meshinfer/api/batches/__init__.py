"""OpenAI's Files and Batches, which are detached requests on disk (`serving.detached`). Read `job` first."""
