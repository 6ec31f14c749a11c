"""The requests, queue and responses of the OpenAI-compatible API."""
