"""The node's HTTP metrics, health checks and status page. Imported only if `http_listen` is set."""
