"""What the engines' native libraries need, and which build of llama.cpp suits. Read `llama_binding` first."""
