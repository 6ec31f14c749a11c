"""`murmura relay`: introduces and relays the members of any run."""
