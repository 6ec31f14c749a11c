"""What differs between Linux and macOS. Each branch tests for a facility, so Linux can run both."""
