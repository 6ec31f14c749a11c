"""Published models, trained by real daemons."""
