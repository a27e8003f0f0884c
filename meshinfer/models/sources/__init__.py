"""The sources of models: the Hugging Face hub, directories, GGUF files, Ollama and a wheel. `choice` selects one."""
