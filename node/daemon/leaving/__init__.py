"""What `murmura leave` checks in every mode before a node stops for good."""
