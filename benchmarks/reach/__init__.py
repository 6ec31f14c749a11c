"""The cost of training behind home routers."""
