"""Tests of each store's guarantees when its server, its file or a connection fails."""
