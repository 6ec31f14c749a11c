"""`murmura bench --report`: measures a device with a random model, for a bug report."""
