"""The scenarios of `murmura demo`: one package per mode, each with a `run(options)`."""
