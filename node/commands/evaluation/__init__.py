"""`murmura eval`: score a model on the rows of a dataset."""
