"""What `murmura chat` and `murmura serve` need between a model and its user."""
