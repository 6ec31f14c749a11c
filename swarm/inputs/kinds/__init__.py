"""One implementation for each kind of data and model. Their settings are in `protocols.run`."""
