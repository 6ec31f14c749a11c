"""The effect of false outer gradients under each aggregation rule."""
