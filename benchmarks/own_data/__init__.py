"""Members with different texts, against each alone and one machine with all of them."""
