"""Text to token ids and back. Read `tokenizer` first."""
