"""The routers of a mixture of experts, compared on loss, load balance and traffic."""
