"""Reads the untrusted files of a Hugging Face model directory, without building the model."""
