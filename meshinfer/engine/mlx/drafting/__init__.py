"""Draft models and MTP heads, and the rollback of recurrent states. Read `draft_model` first."""
