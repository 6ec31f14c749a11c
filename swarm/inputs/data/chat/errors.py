"""The error that makes a conversation unusable with a model."""


class UnsupportedError(Exception):
    """A conversation cannot be written. The message is a short reason that quotes no data."""
