"""Export a trained model as GGUF, the format of llama.cpp and ollama."""
