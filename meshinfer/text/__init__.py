"""Text processing for a model: chat template, tokenizer, detokenizer, tool calls, stop strings. Needs no weights."""
