"""The first stage's decisions: which sessions run, in which batches and chunks. Read `scheduler` first."""
