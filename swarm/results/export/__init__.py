"""Writes a trained model in a form that other programs read, and reads Murmura's own files back."""
