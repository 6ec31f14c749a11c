"""A model that a user's script trains, as the modes see it."""
