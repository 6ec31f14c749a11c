"""Read datasets as they are published, as a stream of examples. No torch here."""
