"""What each store promises when its server, its file or a connection fails."""
