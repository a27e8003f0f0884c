"""The text side of a model: chat template, tokenizer, detokeniser, stop strings. Needs no weights."""
