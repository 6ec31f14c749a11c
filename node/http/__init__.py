"""The web routes that the daemon and `murmura serve` listen on. Imported only if they do."""
