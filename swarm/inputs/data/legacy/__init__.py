"""The data kinds `text`, `documents` and `chats` of earlier releases. New runs use `examples`.

This package is frozen: stored runs name their data by the hash of what it reads.
"""
