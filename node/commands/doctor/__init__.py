"""The checks of `murmura doctor`."""
