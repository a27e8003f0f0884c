"""What commands and the Python API need to generate: a running agent, a loaded model, and a streamed response."""
