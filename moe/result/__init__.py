"""The I/O shells of `protocols.moe.result`."""
