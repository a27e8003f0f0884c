"""The tokenizers and chat templates of GGUF files."""
